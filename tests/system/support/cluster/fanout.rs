//! The fanouts of a test cluster: stateless processes that follow members or other fanouts.

use std::process::Command;

use anyhow::Context;

use super::{Cluster, Member, free_address};
use crate::Kind;

/// Settings of a fanout.
#[derive(Clone, Debug, Default)]
pub struct Fanout {
    /// Slots of the members or relays to follow, in order of preference.
    pub upstream: Vec<usize>,
    /// Whether other fanouts can follow this one.
    pub relay: bool,
    /// The key prefixes to hold. Empty means all keys.
    pub prefixes: Vec<String>,
    /// Extra flags.
    pub flags: Vec<String>,
}

impl Fanout {
    /// Returns a fanout that holds all keys and follows `upstream`.
    #[must_use]
    pub fn following(upstream: impl IntoIterator<Item = usize>) -> Self {
        Self { upstream: upstream.into_iter().collect(), ..Self::default() }
    }

    /// Makes the fanout a relay.
    #[must_use]
    pub fn as_relay(self) -> Self {
        Self { relay: true, ..self }
    }

    /// Limits the fanout to keys with one of `prefixes`.
    #[must_use]
    pub fn holding(self, prefixes: &[&str]) -> Self {
        Self { prefixes: prefixes.iter().map(|&prefix| prefix.to_owned()).collect(), ..self }
    }

    /// Sets extra flags.
    #[must_use]
    pub fn with(self, flags: &[&str]) -> Self {
        Self { flags: flags.iter().map(|&flag| flag.to_owned()).collect(), ..self }
    }
}

impl Cluster {
    /// Adds a fanout without starting it, and returns its slot.
    ///
    /// # Errors
    /// When no port is free, or the members don't run Tailwater.
    pub async fn add_fanout(&mut self, fanout: Fanout) -> anyhow::Result<usize> {
        anyhow::ensure!(self.kind() == Kind::Tailwater, "only a Tailwater has fanouts");
        let slot = self.members.len();
        let (name, client) = (format!("f{slot}"), format!("http://{}", free_address()));
        let mut member = Member::new(slot, name, self.dir.path(), client, &self.links).await?;
        member.fanout = Some(fanout);
        self.members.push(member);
        Ok(slot)
    }

    /// Adds a fanout and waits until it answers a linearizable read.
    ///
    /// # Errors
    /// Like [`Cluster::add_fanout`]; also if it does not serve.
    pub async fn start_fanout(&mut self, fanout: Fanout) -> anyhow::Result<usize> {
        let slot = self.add_fanout(fanout).await?;
        self.restart(slot).await?;
        Ok(slot)
    }

    /// Returns a key within the scope of `slot`. The key need not exist.
    pub(super) fn key_within(&self, slot: usize) -> String {
        let scope = self.members[slot].fanout.as_ref().and_then(|fanout| fanout.prefixes.first());
        scope.cloned().unwrap_or_else(|| "a".to_owned())
    }

    /// Returns the command-line arguments of the fanout in `slot`, or `None` for a member.
    pub(super) fn fanout_arguments(&self, slot: usize) -> anyhow::Result<Option<Vec<String>>> {
        let member = &self.members[slot];
        let Some(fanout) = &member.fanout else { return Ok(None) };
        let of = |other: &usize| self.members.get(*other).map(|member| member.proxy.url());
        let upstream: Option<Vec<String>> = fanout.upstream.iter().map(of).collect();
        let upstream = upstream.context("a fanout follows slots that are there")?;
        let mut arguments = vec!["--roles=fanout,gateway".to_owned()];
        arguments.extend((!upstream.is_empty()).then(|| format!("--upstream={}", upstream.join(","))));
        if fanout.relay {
            arguments.push(format!("--listen-peer-urls=http://{}", member.peer));
            arguments.push(format!("--initial-advertise-peer-urls={}", member.proxy.url()));
        }
        if !fanout.prefixes.is_empty() {
            arguments.push(format!("--prefixes={}", fanout.prefixes.join(",")));
        }
        arguments.extend(fanout.flags.iter().cloned());
        Ok(Some(arguments))
    }

    /// The command that starts the fanout in `slot`.
    pub(super) fn fanout_command(&mut self, slot: usize, arguments: &[String]) -> anyhow::Result<Command> {
        let mut command = self.program(slot)?;
        let member = &mut self.members[slot];
        member.lives += 1;
        command.args(["serve", "--name", &member.name]).args(arguments);
        command.arg(format!("--listen-client-urls={}", member.client));
        command.arg(format!("--advertise-client-urls={}", member.advertised_client_url()));
        command.envs(member.environment.iter().cloned());
        Ok(command)
    }
}
