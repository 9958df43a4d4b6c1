//! `tailwater bundle install`: checks that a bundle is for this machine, writes its files, and starts the node.

use std::fs::File;
use std::net::{ToSocketAddrs as _, UdpSocket};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use time::{Duration, OffsetDateTime};

use super::authority::Facts;
use super::file::{self, AUTHORITY, Bundle, PEER_AUTHORITY, PEER_CERTIFICATE};
use super::node::{Node, Role};
use super::service::Service;
use super::settings::Settings;
use super::writing::{self, PRIVATE, PUBLIC, Staged};
use super::{data, mistakes};
use crate::commands::print::{remark, say};

const ETC: &str = "/etc/tailwater";
const PKI: &str = "/etc/tailwater/pki";
const WAY_OUT: &str =
    "To use the machine for this bundle, see \"Start over on a machine\" in docs/operating/bundles.md";

/// A bundle founds a cluster only for this long. Later, it is far more likely to be for a machine that was lost.
const FOUNDING_AGE_MAX: Duration = Duration::days(7);

/// What the machine has already.
struct Installed {
    /// The settings of the bundle's role.
    settings: Settings,
    /// The directory with a member's data.
    data: Option<PathBuf>,
    has_served: bool,
    peer_authorities: String,
    peer: Option<Facts>,
}

pub(super) fn run(path: &Path) -> anyhow::Result<()> {
    let name = file::name_of(path);
    let mut bundle = Bundle::parse(&file::read(path)?).with_context(|| name.clone())?;
    let facts = bundle.peer.facts()?;
    let machine = check(&bundle).with_context(|| name.clone()).and_then(|()| lock_machine(&bundle));
    if let Err(mistake) = mistakes::check(&bundle.settings, &bundle.node).context(name) {
        // Settings that the node doesn't take must not hold up its new certificates.
        if !machine.as_ref().is_ok_and(|(_, _, installed)| !installed.takes_settings()) {
            return Err(mistake);
        }
        remark(&format!("warning: {mistake:#}"));
    }
    let (service, lock, installed) = machine?;
    installed.check(&bundle, &facts).context("nothing was changed")?;
    let is_old = OffsetDateTime::now_utc() - facts.made() > FOUNDING_AGE_MAX;
    if bundle.settings.founds() && (installed.has_served || is_old) {
        bundle.settings.set_founds(false);
        if !installed.has_served {
            say(
                "This bundle is over a week old, so it only joins a cluster. To found one, create it with --founding.",
            )?;
        }
    }
    let (node, takes_settings) = (&bundle.node, installed.takes_settings());
    writing::without_interruption(|| {
        write(&bundle, &service, takes_settings)?;
        if takes_settings || service.keeps_failing()? { service.start() } else { Ok(()) }
    })?;
    drop(lock);
    say(&format!("Installed {node}. Its certificates last until {}.", facts.end.date()))?;
    if takes_settings {
        if let Some(path) = &installed.data {
            say(&format!("Kept the data in {}.", path.display()))?;
        }
        let others = bundle.settings.other_variables();
        if !others.is_empty() {
            say(&format!("The node also gets these variables, which set no flag: {}.", others.join(", ")))?;
        }
        return service.wait(&node.name, bundle.settings.founds());
    }
    let differing = Vec::from_iter(bundle.settings.differences(&installed.settings));
    let file = format!("{ETC}/{}", node.role.settings_file());
    if !differing.is_empty() {
        say(&format!("Kept the settings in {file}. The bundle differs in {}.", differing.join(", ")))?;
    }
    service.report(&node.name)?;
    mistakes::check_kept(&bundle.settings, node, &installed.settings, &file)
}

/// Checks the bundle against this machine's clock and addresses.
fn check(bundle: &Bundle) -> anyhow::Result<()> {
    let (Facts { start, end, .. }, now) = (bundle.peer.facts()?, OffsetDateTime::now_utc());
    ensure!(
        (start..end).contains(&now),
        "its certificates are valid from {} to {}, and today is {}; run `tailwater bundle renew`, or correct the clock",
        start.date(),
        end.date(),
        now.date()
    );
    check_address(&bundle.node, bundle.settings.founds())
}

fn check_address(node: &Node, founds: bool) -> anyhow::Result<()> {
    let flag = if founds { " and --founding" } else { "" };
    let found = node.at(0).to_socket_addrs();
    let mut found = found.with_context(|| format!("it is for {node}, and this machine can't resolve that name"))?;
    ensure!(
        found.any(|address| UdpSocket::bind(address).is_ok()),
        "it is for {node}, and this machine doesn't have that address. If that is a typo, run `tailwater bundle \
         create` again with the right address{flag}"
    );
    Ok(())
}

/// Keeps other installs out until the file is dropped, and reads what the machine has.
fn lock_machine(bundle: &Bundle) -> anyhow::Result<(Service, File, Installed)> {
    ensure!(rustix::process::geteuid().is_root(), "only root can install a bundle; use sudo");
    let service = Service::find(bundle.node.role)?;
    let lock = writing::lock(Path::new("/etc"))?;
    let installed = Installed::read(bundle, &service)?;
    Ok((service, lock, installed))
}

impl Installed {
    fn read(bundle: &Bundle, service: &Service) -> anyhow::Result<Self> {
        let data = data::find(bundle);
        Ok(Self {
            settings: settings_of(bundle.node.role)?,
            has_served: data.is_some() || service.has_served()?,
            data,
            peer_authorities: read_if_there(&Path::new(PKI).join(PEER_AUTHORITY))?,
            peer: Facts::first(&read_if_there(&Path::new(PKI).join(PEER_CERTIFICATE))?).ok(),
        })
    }

    /// A node that has served keeps what its operator has edited. Until then, another bundle may correct a mistake.
    fn takes_settings(&self) -> bool {
        self.settings.is_empty() || !self.has_served
    }

    /// Fails if the machine belongs to another node or cluster.
    fn check(&self, bundle: &Bundle, facts: &Facts) -> anyhow::Result<()> {
        let node = &bundle.node;
        let file = format!("{ETC}/{}", node.role.settings_file());
        for other in Role::ALL.into_iter().filter(|role| *role != node.role) {
            ensure!(settings_of(other)?.is_empty(), "this machine has the settings of a {}. {WAY_OUT}", other.word());
        }
        if self.peer_authorities.is_empty() {
            ensure!(self.settings.is_empty(), "{file} has settings that are from no bundle. {WAY_OUT}");
            return self.data.as_ref().map_or(Ok(()), |path| data::check_owner(path, bundle));
        }
        ensure!(
            includes(&self.peer_authorities, &bundle.peer_authority),
            "this machine belongs to another cluster, because {PKI}/{PEER_AUTHORITY} has another authority. {WAY_OUT}"
        );
        let Some(own @ Facts { name, hosts, .. }) = &self.peer else { return Ok(()) };
        ensure!(*name == node.name, "this machine is {name:?}, and the bundle is for {node}. {WAY_OUT}");
        ensure!(
            own.start <= facts.start,
            "{name} has newer certificates than this bundle; install its latest one, or run `tailwater bundle renew`"
        );
        let (old, new) = (hosts.first().map_or("", String::as_str), node.address());
        ensure!(
            old == new || self.takes_settings(),
            "the settings of {name} are for {old}, and the bundle is for {new}. To change the address, move {file} \
             away, and install the bundle again"
        );
        Ok(())
    }
}

fn settings_of(role: Role) -> anyhow::Result<Settings> {
    read_if_there(&Path::new(ETC).join(role.settings_file())).map(|text| Settings::parse(&text, 1))
}

fn read_if_there(path: &Path) -> anyhow::Result<String> {
    if path.exists() { file::read(path) } else { Ok(String::new()) }
}

/// Whether the file `trusted` has all certificates of `wanted`.
fn includes(trusted: &str, wanted: &str) -> bool {
    let (Ok(trusted), Ok(wanted)) = (Facts::all(trusted), Facts::all(wanted)) else { return false };
    wanted.iter().all(|authority| trusted.contains(authority))
}

/// Writes the peers' authority first and the settings last, so that an install that was killed can be repeated.
fn write(bundle: &Bundle, service: &Service, with_settings: bool) -> anyhow::Result<()> {
    writing::create_folder(Path::new(ETC), 0o755)?;
    writing::create_folder(Path::new(PKI), 0o755)?;
    let mut staged = Staged::default();
    for (name, text) in bundle.tls_files() {
        let path = Path::new(PKI).join(name);
        // The operator may trust more authorities.
        if [AUTHORITY, PEER_AUTHORITY].contains(&name) && includes(&read_if_there(&path)?, text) {
            continue;
        }
        if name.ends_with(".key") {
            staged.add(path, text, PRIVATE, Some(service.user))?;
        } else {
            staged.add(path, text, PUBLIC, None)?;
        }
    }
    if with_settings {
        service.add_drop_in(&mut staged, bundle.node.role)?;
        // Only systemd reads the settings, and they may have the credentials for an archive.
        let path = Path::new(ETC).join(bundle.node.role.settings_file());
        staged.add(path, &bundle.settings.as_understood(), PRIVATE, None)?;
    }
    staged.commit()
}
