//! Records outside the data directory that the member of a systemd unit has served. An empty directory then means that
//! its disk is lost or not mounted, and not that this is the first start.
//!
//! The record lies in the unit's `CacheDirectory`, and every start writes it again. A second `StateDirectory` would
//! change the variable `STATE_DIRECTORY`, which earlier releases take for one path.

use std::path::PathBuf;
use std::{env, fs};

use anyhow::ensure;

use crate::allowed::Unsafe;
use crate::flags::Flags;
use crate::roles::Roles;
use crate::{Config, peer_urls_of};

/// The record of one unit.
#[derive(Clone, Debug)]
pub struct Served {
    file: PathBuf,
    /// The member's cluster token and peer URLs. With others, the machine is meant for another cluster.
    text: String,
}

impl Served {
    /// Returns `None` unless the flags are those of a unit that has a cache directory.
    #[must_use]
    pub fn of_unit(flags: &Flags) -> Option<Self> {
        // Other processes may have inherited the variables from a unit.
        env::var("STATE_DIRECTORY").ok().filter(|own| flags.data_dir.as_ref() == Some(own))?;
        let file = PathBuf::from(env::var_os("CACHE_DIRECTORY")?).join("served");
        let peer_urls = peer_urls_of(Roles::parse(&flags.roles).ok()?, flags).ok()?;
        Some(Self { file, text: format!("{} {}\n", flags.initial_cluster_token, peer_urls.join(",")) })
    }

    /// A full disk must not prevent a start, so a failure is only logged.
    pub fn record(&self) {
        if !self.is_recorded()
            && let Err(error) = fs::write(&self.file, &self.text)
        {
            tracing::warn!(path = %self.file.display(), %error, "can't record that this member has served");
        }
    }

    fn is_recorded(&self) -> bool {
        fs::read_to_string(&self.file).is_ok_and(|text| text == self.text)
    }
}

/// Checks that this member may found a cluster without any data.
///
/// # Errors
/// Fails if it has served before.
pub fn check_founding(config: &Config) -> anyhow::Result<()> {
    let Some(served) = &config.served else { return Ok(()) };
    ensure!(
        !served.is_recorded() || config.allowed.contains(&Unsafe::EmptyCluster),
        Unsafe::EmptyCluster.refusal(format_args!(
            "{} says that this member has served before, but {} is empty, and no other member has data. Mount the \
             members' disks, or restore a backup",
            served.file.display(),
            config.data_dir.display()
        ))
    );
    Ok(())
}
