//! `tailwater quota`.

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tailwater_api::etcdserverpb::{AuthStatusRequest, AuthStatusResponse};
use tailwater_api::tenants::{Amounts, Quota, QuotaStatus, QuotasRequest, QuotasResponse, quotas_request::Change};
use tailwater_model::readable;
use tailwater_text::size;

use super::names::{self, Spelling};
use super::{Common, table};
use crate::commands::connection::Purpose;

pub(in crate::commands) const QUOTAS: &str = "/tailwater.tenants.v1.Tenants/Quotas";

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Command {
    /// Set some limits, and keep the others. The value "none" removes a limit. After the first quota, older releases can't run this cluster
    Set {
        #[command(flatten)]
        owner: Owner,
        #[command(flatten)]
        spelling: Spelling,
        #[command(flatten)]
        limits: Limits,
        #[command(flatten)]
        common: Common,
    },
    /// List the quotas and their use
    List(Common),
    /// Remove a quota
    Remove {
        #[command(flatten)]
        owner: Owner,
        #[command(flatten)]
        spelling: Spelling,
        #[command(flatten)]
        common: Common,
    },
}

#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Owner {
    /// The quota of the keys that begin with this text
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    /// The quota of this user; '*' is the default for each user but root
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    for_user: Option<String>,
}

#[derive(Clone, Copy, Debug, Args)]
#[group(required = true)]
pub(crate) struct Limits {
    /// Of a prefix: the size of its live keys and values
    #[arg(long, value_name = "SIZE", value_parser = limit)]
    bytes: Option<u64>,
    /// Of a prefix: the number of its live keys
    #[arg(long, value_parser = limit)]
    keys: Option<u64>,
    /// Of a prefix: how much it may write until a compaction catches up
    #[arg(long, value_name = "SIZE", value_parser = limit)]
    history_bytes: Option<u64>,
    /// Of a user: the number of leases
    #[arg(long, value_parser = limit)]
    leases: Option<u64>,
    /// Of a user: the number of watches on each member or fanout
    #[arg(long, value_parser = limit)]
    watches: Option<u64>,
}

impl Owner {
    fn with(&self, spelling: Spelling, limits: Option<Amounts>) -> anyhow::Result<Quota> {
        Ok(Quota {
            format_level: 0,
            prefix: spelling.prefix(self.prefix.as_deref().unwrap_or_default())?,
            user: spelling.user(self.for_user.as_deref().unwrap_or_default())?,
            limits,
        })
    }
}

fn limit(text: &str) -> Result<u64, String> {
    match size::parse(text) {
        _ if text == "none" => Ok(0),
        Ok(0) => Err("a limit must be at least 1; use \"none\" to remove the limit".into()),
        parsed => parsed,
    }
}

pub(super) async fn run(command: &Command) -> anyhow::Result<()> {
    let (change, common, if_empty) = match command {
        Command::Set { owner, spelling, limits, common } => {
            let Limits { bytes, keys, history_bytes, leases, watches } = *limits;
            let limits = Amounts { bytes, keys, history_bytes, leases, watches };
            (Some(Change::Set(owner.with(*spelling, Some(limits))?)), common, "")
        }
        Command::Remove { owner, spelling, common } => {
            (Some(Change::Remove(owner.with(*spelling, None)?)), common, "The quota is removed.\n")
        }
        Command::List(common) => (None, common, "There are no quotas.\n"),
    };
    let mut cluster = common.connect(if change.is_some() { Purpose::Change } else { Purpose::Read }).await?;
    let mut answer: QuotasResponse = cluster.ask(QUOTAS, &QuotasRequest { change: None }).await?;
    // The change is never retried, so it relies on the list call above to find a working endpoint.
    if change.is_some() {
        answer = cluster.ask_once(QUOTAS, &QuotasRequest { change }).await?;
    }
    let quotas = answer.quotas;
    let auth: AuthStatusResponse = cluster.ask("/etcdserverpb.Auth/AuthStatus", &AuthStatusRequest {}).await?;
    let rows = quotas.iter().flat_map(|status| rows(status, auth.enabled));
    let text =
        if quotas.is_empty() { if_empty.into() } else { table(&["QUOTA", "RESOURCE", "USED", "LIMIT", "STATE"], rows) };
    common.print(&quotas.iter().map(json).collect(), text)
}

fn rows(status: &QuotaStatus, has_auth: bool) -> impl Iterator<Item = Vec<String>> {
    let Quota { prefix, user, limits, .. } = status.quota.clone().unwrap_or_default();
    let name = if user.is_empty() {
        format!("prefix {}", names::shown(&prefix))
    } else {
        format!("user {}", names::shown(user.as_bytes()))
    };
    let both = limits.unwrap_or_default().named().into_iter().zip(status.used.unwrap_or_default().named());
    both.filter_map(move |((resource, limit), (_, used))| {
        let limit = limit?;
        let shown = |amount: u64| if resource.ends_with("bytes") { size::binary(amount) } else { amount.to_string() };
        let state = match used {
            _ if status.is_counting => "counting, not enforced yet".into(),
            _ if !user.is_empty() && !has_auth => "not enforced without auth".into(),
            Some(used) if used >= limit => "full".into(),
            Some(used) => format!("{}%", 100 * used / limit),
            None => "see tailwater top".into(),
        };
        Some(vec![name.clone(), resource.into(), used.map_or("-".into(), shown), shown(limit), state])
    })
}

fn json(status: &QuotaStatus) -> Value {
    let Quota { prefix, user, limits, .. } = status.quota.clone().unwrap_or_default();
    let [limits, used] = [limits, status.used].map(|amounts| {
        let named = amounts.unwrap_or_default().named().into_iter();
        named.filter_map(|(name, amount)| Some((name.replace('-', "_"), amount?))).collect::<Value>()
    });
    json!({
        "prefix": readable(&prefix), "user": readable(user.as_bytes()), "limits": limits, "used": used,
        "is_counting": status.is_counting, "refusals": status.refusals,
    })
}
