//! Chooses one of an etcd's endpoints.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tailwater_api::errors;
use tokio::time::{Instant, timeout_at};

use super::{Dialer, Etcd, within};
use crate::Trouble;

/// The oldest supported release. Older ones may drop watch events around a compaction.
const VERSION_MIN: [u32; 3] = [3, 5, 18];
/// How long an endpoint may take for each of its first answers. The dialer limits the steps before them.
pub(super) const ANSWER_MAX: Duration = Duration::from_secs(3);
/// How long to wait for the other endpoints once one is usable.
const GRACE: Duration = Duration::from_millis(50);

impl Etcd {
    /// Connects to a member that is part of a quorum. Prefers the leader, because writes need one hop less there.
    ///
    /// # Errors
    /// Fails if no endpoint is usable, or if the endpoints belong to different clusters.
    pub async fn connect(dialer: &dyn Dialer, urls: &[String]) -> Result<Self, Trouble> {
        let mut tries: FuturesUnordered<_> =
            urls.iter().map(|url| async move { (url, Self::try_url(dialer, url).await) }).collect();
        let (mut usable, mut reasons) = (Vec::new(), Vec::new());
        let mut deadline = None;
        while let Some((url, tried)) = match deadline {
            Some(deadline) => timeout_at(deadline, tries.next()).await.unwrap_or_default(),
            None => tries.next().await,
        } {
            match tried {
                Ok(member) => {
                    deadline.get_or_insert(Instant::now() + GRACE);
                    usable.push(member);
                }
                Err(unsuitable @ Trouble::Unsuitable(_)) => return Err(unsuitable),
                Err(trouble) => reasons.push(format!("{url}: {trouble}")),
            }
        }
        let Some((chosen, _)) = usable.iter().find(|(_, leads)| *leads).or(usable.first()) else {
            reasons.sort();
            return Err(Trouble::Unreachable(reasons.join("; ")));
        };
        match usable.iter().find(|(other, _)| other.cluster_id != chosen.cluster_id) {
            Some((other, _)) => Err(Trouble::Unsuitable(format!(
                "{} and {} belong to different clusters; list the members of one etcd only",
                chosen.url, other.url
            ))),
            None => Ok(chosen.clone()),
        }
    }

    /// Returns the member at `url`, and whether it is the leader.
    async fn try_url(dialer: &dyn Dialer, url: &str) -> Result<(Self, bool), Trouble> {
        let mut etcd = Self { connection: dialer.dial(url).await?, url: url.to_owned(), cluster_id: 0 };
        match within(ANSWER_MAX, etcd.revision()).await {
            Err(error) if error.says(errors::USER_EMPTY) => return Err(etcd.has_auth()),
            read => read?,
        };
        let status = within(ANSWER_MAX, etcd.status()).await?;
        if !is_supported(&status.version) {
            let [major, minor, patch] = VERSION_MIN;
            return Err(Trouble::Unsuitable(format!(
                "{url} runs etcd {}, which may drop watch events; upgrade it to {major}.{minor}.{patch} or later",
                status.version.escape_debug()
            )));
        }
        let header = status.header.unwrap_or_default();
        etcd.cluster_id = header.cluster_id;
        Ok((etcd, status.leader == header.member_id))
    }

    /// Fails if auth is enabled. Our clients would otherwise get the rights of our own certificate.
    pub(crate) async fn refuse_auth(&self) -> Result<(), Trouble> {
        match self.auth_status().await {
            Ok(status) if !status.enabled => Ok(()),
            Err(error) if !error.says(errors::USER_EMPTY) => Err(error.into()),
            _ => Err(self.has_auth()),
        }
    }

    fn has_auth(&self) -> Trouble {
        Trouble::Unsuitable(format!(
            "{} has auth enabled, which a mirror doesn't support; disable it, or copy the data with `tailwater \
             snapshot restore --from=URL --user=root`",
            self.url
        ))
    }
}

fn is_supported(version: &str) -> bool {
    let numbers: Vec<u32> = version.split(['.', '-', '+']).map_while(|part| part.parse().ok()).collect();
    numbers.as_slice() >= VERSION_MIN.as_slice()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_that_may_drop_events_are_refused() {
        for version in ["3.5.18", "3.6.0", "3.7.0-alpha.0", "3.10.1", "4.0.0"] {
            assert!(is_supported(version), "{version}");
        }
        for version in ["3.5.17", "3.5.2", "3.4.40", "3.5", "", "unknown"] {
            assert!(!is_supported(version), "{version}");
        }
    }
}
