//! Keeps the settings of the caller's shell away from the programs that tests start.

use std::ffi::OsStr;
use std::process::Command;

/// A variable whose name starts with one of these configures etcd, Tailwater, git or the client of a cloud.
const PREFIXES: [&str; 13] = [
    "ETCD",
    "TAILWATER_",
    "GIT_",
    "AWS_",
    "AZURE_",
    "AZURITE_",
    "IDENTITY_",
    "MSI_",
    "GOOGLE_",
    "GCE_",
    "CLOUDSDK_",
    "KUBERNETES_SERVICE_",
    "NOTIFY_SOCKET",
];

/// Programs read these in upper case, in lower case, or in both.
const PROXIES: [&str; 5] = ["http_proxy", "https_proxy", "all_proxy", "grpc_proxy", "no_proxy"];

/// Returns a command that doesn't inherit the caller's settings for etcd, Tailwater, git, clouds and proxies. Tests
/// start every program this way, because an exported `TAILWATER_ARCHIVE` would give their servers a real bucket.
///
/// Variables that the test then sets with [`Command::env`] do reach the program.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_setting(&name.to_string_lossy())) {
        command.env_remove(name);
    }
    command
}

/// Like [`command`], for a program that the test awaits.
pub fn async_command(program: impl AsRef<OsStr>) -> tokio::process::Command {
    command(program).into()
}

fn is_setting(name: &str) -> bool {
    PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || PROXIES.iter().any(|proxy| name.eq_ignore_ascii_case(proxy))
}

#[cfg(test)]
mod tests {
    use super::*;

    const REMOVED: [&str; 9] = [
        "ETCD_NAME",
        "ETCDCTL_ENDPOINTS",
        "TAILWATER_ARCHIVE",
        "GIT_DIR",
        "AWS_PROFILE",
        "AZURE_STORAGE_KEY",
        "GOOGLE_APPLICATION_CREDENTIALS",
        "HTTPS_PROXY",
        "http_proxy",
    ];

    /// A test can't safely change its own environment, so this one runs itself again with the variables exported.
    #[test]
    fn a_program_gets_the_tests_settings_and_not_the_callers() -> anyhow::Result<()> {
        if std::env::var_os("EXPORTED").is_none() {
            let mut again = command(std::env::current_exe()?);
            again.arg("a_program_gets_the_tests_settings").env("EXPORTED", "caller");
            let output = again.envs(REMOVED.map(|name| (name, "caller"))).output()?;
            let printed = String::from_utf8(output.stdout)?;
            assert!(printed.contains("ok. 1 passed"), "{printed}");
            return Ok(());
        }
        let printed = String::from_utf8(command("env").env("ETCD_NAME", "test").output()?.stdout)?;
        let inherited: Vec<_> = printed.lines().filter(|line| line.ends_with("=caller")).collect();
        assert_eq!(inherited, ["EXPORTED=caller"]);
        assert!(printed.lines().any(|line| line == "ETCD_NAME=test"));
        Ok(())
    }
}
