//! Gives each process a share of one core, through the `cpu` controller of either version of cgroups.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

/// A process gets its share anew in each period, so it never waits longer than this for the CPU.
const PERIOD_MICROS: u64 = 25_000;
const REMEDY: &str = "CPU quotas need a writable cgroup with the cpu controller. Run this as root; with cgroup v2, \
                      also give it a cgroup of its own, as `systemd-run --scope -p Delegate=yes` does";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Version {
    One,
    Two,
}

/// The cgroups below that of this process. Dropping it removes them.
pub(super) struct Quotas {
    version: Version,
    parent: PathBuf,
    /// One for each process that was ever added.
    groups: Vec<PathBuf>,
    /// Version 2 allows no processes beside cgroups with a controller, so this process moves to this one.
    own: Option<PathBuf>,
}

impl Quotas {
    /// Must be called before this process starts others.
    pub(super) fn new() -> anyhow::Result<Self> {
        let read = |path: &str| std::fs::read_to_string(path).with_context(|| format!("can't read {path}"));
        let open = || {
            let found = find(&read("/proc/self/mountinfo")?, &read("/proc/self/cgroup")?);
            let (version, parent) = found.context("no cgroup file system has this process's cgroup")?;
            Self::below(version, parent)
        };
        open().context(REMEDY)
    }

    fn below(version: Version, parent: PathBuf) -> anyhow::Result<Self> {
        let mut quotas = Self { version, parent, groups: Vec::new(), own: None };
        if version == Version::Two && !lists_cpu(&quotas.parent, "cgroup.subtree_control")? {
            ensure!(
                lists_cpu(&quotas.parent, "cgroup.controllers")?,
                "{} has no cpu controller",
                quotas.parent.display()
            );
            let own = quotas.own.insert(create(&quotas.parent, "load")?);
            write(own, "cgroup.procs", &std::process::id().to_string())?;
            write(&quotas.parent, "cgroup.subtree_control", "+cpu")?;
        }
        // An empty cgroup shows now whether quotas can be set.
        quotas.groups.push(create(&quotas.parent, "trial")?);
        quotas.limit(Some(100))?;
        Ok(quotas)
    }

    pub(super) fn add(&mut self, process: u32) -> anyhow::Result<()> {
        let group = create(&self.parent, &self.groups.len().to_string())?;
        self.groups.push(group.clone());
        write(&group, "cgroup.procs", &process.to_string())
    }

    /// Gives each process this percentage of a core, or lifts the limits.
    pub(super) fn limit(&self, percent: Option<u64>) -> anyhow::Result<()> {
        let quota = percent.map(|percent| (PERIOD_MICROS * percent / 100).to_string());
        for group in &self.groups {
            match self.version {
                Version::One => {
                    write(group, "cpu.cfs_period_us", &PERIOD_MICROS.to_string())?;
                    write(group, "cpu.cfs_quota_us", quota.as_deref().unwrap_or("-1"))?;
                }
                Version::Two => {
                    write(group, "cpu.max", &format!("{} {PERIOD_MICROS}", quota.as_deref().unwrap_or("max")))?;
                }
            }
        }
        Ok(())
    }

    /// Moves a cgroup's processes to the cgroup `to`, and removes it.
    fn remove(group: &Path, to: &Path) -> anyhow::Result<()> {
        // A process that has just been killed stays in its cgroup for a moment, and can't be moved.
        for _ in 0..100 {
            for process in std::fs::read_to_string(group.join("cgroup.procs"))?.lines() {
                write(to, "cgroup.procs", process).ok();
            }
            if std::fs::remove_dir(group).is_ok() {
                return Ok(());
            }
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        Ok(std::fs::remove_dir(group)?)
    }

    fn clean_up(&self) -> anyhow::Result<()> {
        self.limit(None).ok();
        for group in &self.groups {
            Self::remove(group, self.own.as_ref().unwrap_or(&self.parent))?;
        }
        let Some(own) = &self.own else { return Ok(()) };
        write(&self.parent, "cgroup.subtree_control", "-cpu")?;
        Self::remove(own, &self.parent)
    }
}

impl Drop for Quotas {
    fn drop(&mut self) {
        if let Err(error) = self.clean_up() {
            eprintln!("cgroups named tailwater-bench-* are left in {}: {error:#}", self.parent.display());
        }
    }
}

/// Returns the folder of this process's cgroup, from the files of these names in /proc/self. Version 1 comes first,
/// because a controller that it has is missing from version 2.
fn find(mountinfo: &str, cgroup: &str) -> Option<(Version, PathBuf)> {
    let has_cpu = |list: &str| list.split(',').any(|item| item == "cpu");
    [Version::One, Version::Two].into_iter().find_map(|version| {
        let own = cgroup.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            (if version == Version::One { has_cpu(controllers) } else { controllers.is_empty() }).then_some(path)
        })?;
        mountinfo.lines().find_map(|line| {
            let (mount, file_system) = line.split_once(" - ")?;
            let is_wanted = match (version, &file_system.split(' ').collect::<Vec<_>>()[..]) {
                (Version::One, ["cgroup", _, options]) => has_cpu(options),
                (Version::Two, ["cgroup2", ..]) => true,
                _ => false,
            };
            let [_, _, _, root, folder, ..] = mount.split(' ').collect::<Vec<_>>()[..] else { return None };
            let below = Path::new(own).strip_prefix(root).ok().filter(|_| is_wanted)?;
            Some((version, Path::new(folder).join(below)))
        })
    })
}

fn lists_cpu(group: &Path, file: &str) -> anyhow::Result<bool> {
    let path = group.join(file);
    let list = std::fs::read_to_string(&path).with_context(|| format!("can't read {}", path.display()))?;
    Ok(list.split_whitespace().any(|controller| controller == "cpu"))
}

fn create(parent: &Path, name: &str) -> anyhow::Result<PathBuf> {
    let group = parent.join(format!("tailwater-bench-{}-{name}", std::process::id()));
    std::fs::create_dir(&group).with_context(|| format!("can't create {}", group.display()))?;
    Ok(group)
}

fn write(group: &Path, file: &str, text: &str) -> anyhow::Result<()> {
    let path = group.join(file);
    std::fs::write(&path, text).with_context(|| format!("can't write {text:?} to {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &str = "35 25 0:30 /docker/a /sys/fs/cgroup/cpu,cpuacct rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n";
    const CPUSET: &str = "34 25 0:29 / /sys/fs/cgroup/cpuset rw - cgroup cgroup rw,cpuset\n";
    const TWO: &str = "36 25 0:31 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw,nsdelegate\n";

    #[test]
    fn the_own_cgroup_is_found_in_either_version() {
        let cgroup = "3:cpuset:/\n2:cpu,cpuacct:/docker/a/b\n0::/user.slice/run.scope\n";
        let one = (Version::One, "/sys/fs/cgroup/cpu,cpuacct/b".into());
        assert_eq!(find(&[TWO, CPUSET, ONE].concat(), cgroup), Some(one));
        let two = (Version::Two, "/sys/fs/cgroup/unified/user.slice/run.scope".into());
        assert_eq!(find(&[CPUSET, TWO].concat(), cgroup), Some(two));
        assert_eq!(find(CPUSET, cgroup), None);
    }

    /// A plain folder stands in for the cgroup.
    #[test]
    fn version_two_needs_the_controller_and_gets_its_limit_in_one_file() -> anyhow::Result<()> {
        let parent = tempfile::tempdir()?;
        let open = |controllers| {
            write(parent.path(), "cgroup.subtree_control", "")?;
            write(parent.path(), "cgroup.controllers", controllers)?;
            Quotas::below(Version::Two, parent.path().into())
        };
        assert!(open("cpuset memory").is_err_and(|error| error.to_string().ends_with("has no cpu controller")));
        let mut quotas = open("cpuset cpu memory")?;
        quotas.add(77)?;
        quotas.limit(Some(8))?;
        assert_eq!(std::fs::read_to_string(parent.path().join("cgroup.subtree_control"))?, "+cpu");
        assert_eq!(std::fs::read_to_string(quotas.groups[1].join("cpu.max"))?, "2000 25000");
        Ok(())
    }
}
