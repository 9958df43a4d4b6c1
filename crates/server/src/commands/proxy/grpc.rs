//! `etcd grpc-proxy start`: translates the proxy's flags into flags for a single-member mirror.

use clap::{Arg, ArgAction, ArgMatches, Args, FromArgMatches};
use tailwater_tls::with_scheme;

use super::{Common, switch};

/// How one of the proxy's flags is handled.
#[derive(Clone, Copy)]
enum Meaning {
    /// Maps to this flag of `tailwater serve`.
    As(&'static str),
    /// Handled by [`Flags::translate`].
    Special,
    /// Accepted but ignored.
    Nothing,
    /// Rejected with this advice, because the flag would change what clients see.
    Refused(&'static str),
}

const CLIENT_LIBRARY: Meaning = Meaning::Refused("use the client library's package for this instead");
const NO_REGISTRY: Meaning = Meaning::Refused("put the proxies behind one DNS name or load balancer");

/// The flags that take a value.
const VALUES: &[(&str, Meaning)] = &[
    ("advertise-client-url", Meaning::Special),
    ("cacert", Meaning::As("follow-etcd-ca-file")),
    ("cert", Meaning::As("follow-etcd-cert-file")),
    ("cert-file", Meaning::As("cert-file")),
    ("client-crl-file", Meaning::As("client-crl-file")),
    ("data-dir", Meaning::As("data-dir")),
    ("dial-keepalive-time", Meaning::Nothing),
    ("dial-keepalive-timeout", Meaning::Nothing),
    ("endpoints-auto-sync-interval", Meaning::Nothing),
    ("experimental-leasing-prefix", CLIENT_LIBRARY),
    ("grpc-keepalive-interval", Meaning::As("grpc-keepalive-interval")),
    ("grpc-keepalive-min-time", Meaning::As("grpc-keepalive-min-time")),
    ("grpc-keepalive-timeout", Meaning::As("grpc-keepalive-timeout")),
    ("key", Meaning::As("follow-etcd-key-file")),
    ("key-file", Meaning::As("key-file")),
    ("listen-cipher-suites", Meaning::As("cipher-suites")),
    ("max-concurrent-streams", Meaning::As("max-concurrent-streams")),
    ("max-recv-bytes", Meaning::Nothing),
    ("max-send-bytes", Meaning::As("max-request-bytes")),
    ("metrics-addr", Meaning::As("listen-metrics-urls")),
    ("namespace", CLIENT_LIBRARY),
    ("resolver-prefix", NO_REGISTRY),
    ("resolver-ttl", Meaning::Nothing),
    ("self-signed-cert-validity", Meaning::As("self-signed-cert-validity")),
    ("tls-max-version", Meaning::As("tls-max-version")),
    ("tls-min-version", Meaning::As("tls-min-version")),
    ("trusted-ca-file", Meaning::As("trusted-ca-file")),
];

/// The boolean flags.
const SWITCHES: &[(&str, Meaning)] = &[
    ("auto-tls", Meaning::As("auto-tls")),
    ("debug", Meaning::Special),
    ("enable-pprof", Meaning::Nothing),
    ("experimental-enable-grpc-logging", Meaning::Nothing),
    ("experimental-serializable-ordering", Meaning::Nothing),
    ("insecure-skip-tls-verify", Meaning::As("follow-etcd-insecure-skip-tls-verify")),
    ("permit-without-stream", Meaning::Nothing),
];

/// The `tailwater serve` flags that precede the translated ones.
const FIXED: &[&str] = &[
    "--name=grpc-proxy",
    "--data-dir=default.proxy",
    // The proxy has no peers, and a peer port would let anyone write without a certificate.
    "--listen-peer-urls=",
    "--initial-advertise-peer-urls=unix://none",
    // The upstream etcd enforces its own limit.
    "--max-txn-ops=1048576",
    // As in etcd, the proxy lends its certificate to everyone who can connect.
    "--allow-unsafe=open-clients",
];

/// The flags of etcd's gRPC proxy.
#[derive(Clone, Debug)]
pub(super) struct Flags {
    common: Common,
    matches: ArgMatches,
}

impl Flags {
    /// Returns the equivalent `tailwater serve` flags.
    ///
    /// # Errors
    /// Fails if a flag is unsupported, or discovery fails.
    pub(super) fn translate(&self) -> Result<Vec<String>, String> {
        let mut line: Vec<String> = FIXED.iter().map(|&flag| flag.to_owned()).collect();
        for (name, meaning) in VALUES.iter().chain(SWITCHES) {
            match (self.given(name), meaning) {
                (Some(value), Meaning::As(to)) => line.push(format!("--{to}={value}")),
                (Some(_), Meaning::Refused(remedy)) => return Err(format!("--{name} is not supported; {remedy}")),
                _ => {}
            }
        }
        let has_any = |names: &[&str]| names.iter().any(|name| self.given(name).is_some());
        let dials_tls = has_any(&["cacert", "cert", "insecure-skip-tls-verify"]);
        let serves_tls = has_any(&["cert-file", "auto-tls"]);
        let endpoints: Vec<_> =
            self.common.endpoints()?.iter().map(|endpoint| with_scheme(endpoint, dials_tls)).collect();
        let listen = self.common.listen_address();
        let advertised = self.given("advertise-client-url").unwrap_or_else(|| listen.clone());
        line.extend([
            format!("--follow-etcd={}", endpoints.join(",")),
            format!("--listen-client-urls={}", with_scheme(&listen, serves_tls)),
            format!("--advertise-client-urls={}", with_scheme(&advertised, serves_tls)),
        ]);
        line.extend(self.given("debug").map(|_| "--log-level=debug".to_owned()));
        Ok(line)
    }

    /// Returns a flag's value, unless it is absent, empty or off.
    fn given(&self, name: &str) -> Option<String> {
        if SWITCHES.iter().any(|(switch, _)| *switch == name) {
            self.matches.get_one::<bool>(name).filter(|is_on| **is_on).map(bool::to_string)
        } else {
            self.matches.get_one::<String>(name).filter(|value| !value.is_empty()).cloned()
        }
    }
}

impl Args for Flags {
    fn augment_args(command: clap::Command) -> clap::Command {
        let flag = |&(name, meaning): &(&'static str, Meaning)| {
            Arg::new(name).long(name).action(ArgAction::Set).help(match meaning {
                Meaning::As(to) => format!("As --{to} of `tailwater serve`"),
                Meaning::Special => "As in etcd".to_owned(),
                Meaning::Nothing => "Has no effect".to_owned(),
                Meaning::Refused(remedy) => format!("Not supported; {remedy}"),
            })
        };
        let as_switch =
            |flag: Arg| flag.num_args(0..=1).require_equals(true).default_missing_value("true").value_parser(switch);
        Common::augment_args(command).args(VALUES.iter().map(flag)).args(SWITCHES.iter().map(flag).map(as_switch))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self { common: Common::from_arg_matches(matches)?, matches: matches.clone() })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tailwater_config::flags::{self, serve_flags};

    use super::*;

    fn translated(arguments: &[&str]) -> Result<flags::Flags, String> {
        let matches =
            Flags::augment_args(clap::Command::new("start")).get_matches_from([&["start"], arguments].concat());
        serve_flags(&Flags::from_arg_matches(&matches).expect("parsed").translate()?)
    }

    #[test]
    fn every_flag_leads_to_one_of_ours() {
        for (name, meaning) in VALUES.iter().chain(SWITCHES) {
            let is_known = |to: &str| flags::names().iter().any(|ours| ours == to);
            assert!(!matches!(meaning, Meaning::As(to) if !is_known(to)), "--{name}");
        }
    }

    #[test]
    fn each_side_uses_tls_if_it_has_files() {
        let flags =
            translated(&["--endpoints=a:1,b:2", "--cacert=ca", "--listen-addr=:9", "--data-dir=d"]).expect("valid");
        assert_eq!(flags.follow.follow_etcd, "https://a:1,https://b:2");
        assert_eq!(flags.listen_client_urls.as_deref(), Some("http://0.0.0.0:9"));
        assert_eq!(flags.data_dir.as_deref(), Some("d"));
        let flags = translated(&["--auto-tls", "--insecure-skip-tls-verify=false"]).expect("valid");
        assert_eq!(flags.follow.follow_etcd, "http://127.0.0.1:2379");
        assert_eq!(flags.listen_client_urls.as_deref(), Some("https://127.0.0.1:23790"));
    }

    #[test]
    fn a_namespace_is_refused_rather_than_ignored() {
        assert!(translated(&["--namespace=a/"]).expect_err("refused").starts_with("--namespace is not supported"));
        assert!(translated(&["--namespace="]).is_ok());
    }
}
