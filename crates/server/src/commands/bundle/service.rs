//! Starts a node's unit with `systemctl`, and reports what becomes of it.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use tailwater_report::health::service_manager::{STATUS_OF_LEARNER, STATUS_OF_SUCCESSOR};

use super::node::Role;
use super::settings::STATE;
use super::writing::{self, PUBLIC, Staged};
use crate::commands::print::{remark, say};

/// The command stops waiting for a node whose status hasn't changed for this long. The node goes on.
const PATIENCE: Duration = Duration::from_secs(30);
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// The status of a founder that waits, which the names of the missing members follow.
const WAITS_FOR: &str = "waiting for other members: ";
/// The status of a founder whose peers have other settings, as they do while a typo is being corrected.
const DISAGREES: &str = "the new cluster can't be created";
/// The unit creates this file once the node serves.
const SERVED: &str = "/etc/tailwater/served";
const WITHOUT_PACKAGE: &str = "see \"Without the package\" in docs/operating/installing.md";

pub(super) struct Service {
    unit: &'static str,
    /// The ID of the unit's user.
    pub(super) user: u32,
}

impl Service {
    pub(super) fn find(role: Role) -> anyhow::Result<Self> {
        let unit = role.unit();
        ensure!(Path::new("/run/systemd/system").exists(), "a bundle needs systemd, and this machine doesn't run it");
        let state = show(unit, "LoadState")?;
        ensure!(state == "loaded", "the unit {unit} is {state}; install the package, or {WITHOUT_PACKAGE}");
        let name = show(unit, "User")?;
        let user = output("id", &["-u", "--", &name]).ok().and_then(|id| id.parse().ok());
        let user = user.with_context(|| format!("the unit {unit} has no user of its own; {WITHOUT_PACKAGE}"))?;
        Ok(Self { unit, user })
    }

    pub(super) fn has_served(&self) -> anyhow::Result<bool> {
        Ok(Path::new(SERVED).exists() || show(self.unit, "ActiveState")? == "active")
    }

    pub(super) fn keeps_failing(&self) -> anyhow::Result<bool> {
        Ok(show(self.unit, "SubState")? == "auto-restart")
    }

    /// Makes the unit record that the node has served, which may be days after this command. A member appends to its
    /// settings, because a file that is rewritten may be empty after a power cut.
    pub(super) fn add_drop_in(&self, staged: &mut Staged, role: Role) -> anyhow::Result<()> {
        let mut text = format!(
            "# Written by `tailwater bundle install`. A node that has served keeps its settings, and founds no cluster.\n\
             [Service]\n\
             ExecStartPost=-+/bin/touch {SERVED}\n"
        );
        if role == Role::Member {
            text += &format!(
                "ExecStartPost=-+/bin/sh -c '[ \"$${STATE}\" != new ] || printf \
                 \"\\\\n# The cluster is founded. The last line wins.\\\\n{STATE}=existing\\\\n\" \
                 >>/etc/tailwater/tailwater.env'\n"
            );
        }
        let folder = PathBuf::from(format!("/etc/systemd/system/{}.service.d", self.unit));
        writing::create_folder(&folder, 0o755)?;
        staged.add(folder.join("bundle.conf"), &text, PUBLIC, None)
    }

    /// Enables the unit and starts it again, without waiting.
    pub(super) fn start(&self) -> anyhow::Result<()> {
        let unit = self.unit;
        let steps: [&[&str]; 4] =
            [&["daemon-reload"], &["stop", unit], &["enable", unit], &["start", "--no-block", unit]];
        let started = steps.into_iter().try_for_each(|step| output("systemctl", step).map(drop));
        started.with_context(|| format!("the files are installed; run `systemctl enable --now {unit}`"))
    }

    /// Waits until the node serves. A founder only has to wait for the others, whose bundles are installed next. A
    /// member that replaces a lost one must also vote, because its operator may stop the next member then.
    pub(super) fn wait(&self, name: &str, founds: bool) -> anyhow::Result<()> {
        let unit = self.unit;
        let (mut status, mut changed) = (String::new(), Instant::now());
        remark(&format!("Waiting for {name}. It keeps starting if you stop this command."));
        while changed.elapsed() < PATIENCE {
            // A learner sets its status before it counts as running, so ask in this order.
            let (state, now) = (show(unit, "SubState")?, show(unit, "StatusText")?);
            match state.as_str() {
                "running" if now.starts_with(STATUS_OF_LEARNER) => {
                    return say(&format!("{name} is a learner. To give it a vote, run `tailwater member promote ID`."));
                }
                "running" if !now.starts_with(STATUS_OF_SUCCESSOR) => return say(&format!("{name} serves.")),
                "failed" | "auto-restart" => {
                    bail!("{name} has failed to start, and systemd keeps trying. {}", self.last_error())
                }
                _ => {}
            }
            if let Some((_, others)) = now.split_once(WAITS_FOR).filter(|_| founds) {
                let others = others.split(';').next().unwrap_or_default();
                return say(&format!("{name} waits for {others}. It serves once all members are installed."));
            }
            if founds && now.contains(DISAGREES) {
                return say(&format!(
                    "{name} waits until all members have the same settings. Install their latest bundles. If it still \
                     waits then, see `journalctl -u {unit}`."
                ));
            }
            if now != status {
                (status, changed) = (now, Instant::now());
            }
            std::thread::sleep(LOOK_INTERVAL);
        }
        ensure!(
            !status.starts_with(STATUS_OF_SUCCESSOR),
            "{name} is still a learner. Stop no other member until `tailwater member list` shows that it votes. See \
             `journalctl -u {unit}`"
        );
        bail!("{name} doesn't serve yet, and keeps trying: {status}. See `journalctl -u {unit}`")
    }

    /// Reports on a node that has only got new certificates. Doesn't start the unit, because a member may have to stay off.
    pub(super) fn report(&self, name: &str) -> anyhow::Result<()> {
        let unit = self.unit;
        let (state, status) = (show(unit, "ActiveState")?, show(unit, "StatusText")?);
        match state.as_str() {
            "active" if status.starts_with(STATUS_OF_SUCCESSOR) => self.wait(name, false),
            "active" if status.starts_with(STATUS_OF_LEARNER) => {
                say(&format!("{name} is a learner, and needs no restart."))
            }
            "active" => say(&format!("{name} serves, and needs no restart.")),
            _ if !show(unit, "Job")?.is_empty() => self.wait(name, false),
            _ => say(&format!("{name} is stopped. To start it, run `sudo systemctl enable --now {unit}`.")),
        }
    }

    fn last_error(&self) -> String {
        let unit = self.unit;
        let arguments = ["--unit", unit, "--identifier=tailwater", "--priority=err", "--lines=1", "--output=cat"];
        let line = output("journalctl", &arguments).unwrap_or_default();
        let logged = serde_json::from_str::<serde_json::Value>(&line).ok();
        let reason = logged.as_ref().and_then(|logged| logged["reason"].as_str()).unwrap_or(&line);
        format!("See `journalctl -u {unit}`: {reason}")
    }
}

fn show(unit: &str, property: &str) -> anyhow::Result<String> {
    output("systemctl", &["show", "--value", "--property", property, unit])
}

fn output(program: &str, arguments: &[&str]) -> anyhow::Result<String> {
    // In a process group of its own, the program doesn't get the terminal's Ctrl-C.
    let done = Command::new(program).args(arguments).process_group(0).output();
    let done = done.with_context(|| format!("can't run {program}"))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    ensure!(done.status.success(), "`{program} {}` failed: {}", arguments.join(" "), text(&done.stderr));
    Ok(text(&done.stdout))
}
