//! Refuses a start at which a flag asks for a guard that wouldn't hold.

use tailwater_tls::TlsConfig;

use crate::Config;
use crate::allowed::Unsafe;
use crate::urls::Listen;

/// The client side or the peer side, with the names of its flags.
struct Side<'a> {
    tls: &'a TlsConfig,
    listens: Vec<&'a Listen>,
    /// What the flags of this side begin with.
    prefix: &'static str,
    /// What those for revocation lists and names begin with.
    rules_prefix: &'static str,
    allowed_by: Unsafe,
}

impl Config {
    /// # Errors
    /// Fails if a guard wouldn't hold, and `--allow-unsafe` doesn't allow that.
    pub(super) fn check_guards(&self) -> Result<(), String> {
        let clients = Side {
            tls: &self.tls.client,
            listens: self.call_listens().collect(),
            prefix: "",
            rules_prefix: "client-",
            allowed_by: Unsafe::OpenClients,
        };
        let peers = Side {
            tls: &self.tls.peer,
            listens: self.peer_listens.iter().collect(),
            prefix: "peer-",
            rules_prefix: "peer-",
            allowed_by: Unsafe::OpenPeers,
        };
        peers.check_self_signed()?;
        let is_member = self.roles.is_member();
        let gaps =
            [(clients.gap(is_member).or_else(|| self.gap_of_mirror()), &clients), (peers.gap(is_member), &peers)];
        for (gap, side) in gaps {
            if let Some(gap) = gap.filter(|_| !self.allowed.contains(&side.allowed_by)) {
                return Err(side.allowed_by.refusal(gap));
            }
        }
        Ok(())
    }

    fn gap_of_mirror(&self) -> Option<String> {
        let open = self.call_listens().find(|listen| listen.admits_strangers(&self.tls.client))?;
        self.follow.shows_certificate().then(|| {
            format!(
                "this mirror shows --follow-etcd-cert-file to its etcd for every client, but {} admits other machines \
                 without a certificate. Serve them only https, with --cert-file, --key-file and etcd's flags for clients: \
                 --trusted-ca-file, --client-cert-auth, and any revocation list or allowed names",
                open.url(!open.is_plain)
            )
        })
    }
}

impl Side<'_> {
    /// Returns how a caller gets past a guard that was asked for, and how to mend that.
    fn gap(&self, is_member: bool) -> Option<String> {
        let Self { tls, prefix, .. } = self;
        let serves_tls = self.listens.iter().any(|listen| listen.is_secure);
        // Other nodes also need the CA file to verify those that they connect to.
        let by_authority = tls.trusted_ca_file.is_some() && (is_member || serves_tls);
        let flag = self.guard_flag().or_else(|| by_authority.then(|| format!("--{prefix}trusted-ca-file")))?;
        if let Some(plain) = self.listens.iter().find(|listen| listen.is_plain && listen.is_reachable()) {
            return Some(format!(
                "{flag} has no effect on {}, which other machines can reach. Change that URL in --{} to https, or to a \
                 loopback address",
                plain.url(false),
                plain.flag
            ));
        }
        let otherwise = if tls.client_cert_auth {
            "would admit certificates of every authority that the system trusts"
        } else {
            "has no effect, because nobody is asked for a certificate"
        };
        (serves_tls && tls.trusted_ca_file.is_none())
            .then(|| format!("{flag} {otherwise}. Name your authority with --{prefix}trusted-ca-file"))
    }

    /// Returns the first flag that can only be meant to keep callers out.
    fn guard_flag(&self) -> Option<String> {
        let Self { tls, prefix, rules_prefix, .. } = self;
        let flags = [
            (tls.client_cert_auth, prefix, "client-cert-auth"),
            (tls.crl_file.is_some(), rules_prefix, "crl-file"),
            (!tls.allowed_cns.is_empty(), rules_prefix, "cert-allowed-cn"),
            (!tls.allowed_hostnames.is_empty(), rules_prefix, "cert-allowed-hostname"),
        ];
        flags.into_iter().find(|(is_given, ..)| *is_given).map(|(_, prefix, name)| format!("--{prefix}{name}"))
    }

    /// Members would refuse each other's self-signed certificates for good. etcd drops the check instead.
    fn check_self_signed(&self) -> Result<(), String> {
        let tls = self.tls;
        let shows_self_signed = tls.is_self_signed && tls.client_cert_file.is_none();
        if shows_self_signed && tls.wants_client_certificates() && self.listens.iter().any(|listen| listen.is_secure) {
            return Err(
                "--peer-auto-tls conflicts with --peer-client-cert-auth and --peer-trusted-ca-file, because no \
                 authority signs its certificates. Replace it by --peer-cert-file and --peer-key-file. Or remove the \
                 check, which etcd would drop, and so admit anyone"
                    .into(),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::serve_flags;

    const CLIENT_TLS: &str = "--cert-file=c --key-file=k";
    const PEER_TLS: &str = "--peer-cert-file=c --peer-key-file=k";
    const FANOUT: &str = "--roles=fanout --upstream=http://127.0.0.1:1";

    fn refusal(line: &str) -> Option<String> {
        let line = format!("--advertise-client-urls=http://a:1 {line}");
        let arguments: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
        Config::from_flags(&serve_flags(&arguments).expect("known flags")).err()
    }

    #[test]
    fn a_guard_that_would_not_hold_is_refused_until_it_is_allowed() {
        let clients = |urls, flags| (format!("{CLIENT_TLS} --listen-client-urls={urls} {flags}"), "open-clients");
        let peers = |urls, flags| (format!("{PEER_TLS} --listen-peer-urls={urls} {flags}"), "open-peers");
        let (plain, secure, both) = ("http://0.0.0.0:1", "https://127.0.0.1:1", "https://0.0.0.0:1,http://0.0.0.0:1");
        for ((line, name), begins) in [
            (clients(plain, "--client-cert-auth --trusted-ca-file=a"), "--client-cert-auth has no effect on http://0."),
            (clients(both, "--trusted-ca-file=a"), "--trusted-ca-file has no effect on http://0."),
            (
                clients(secure, "--trusted-ca-file=a --listen-client-http-urls=http://[::]:2"),
                "--trusted-ca-file has no",
            ),
            (clients(secure, "--client-cert-auth"), "--client-cert-auth would admit certificates of every"),
            (clients(secure, "--client-crl-file=l"), "--client-crl-file has no effect, because"),
            (clients(secure, "--client-cert-allowed-hostname=h"), "--client-cert-allowed-hostname has no effect"),
            (peers(plain, "--peer-client-cert-auth"), "--peer-client-cert-auth has no effect on http://0."),
            (peers(plain, "--peer-trusted-ca-file=a"), "--peer-trusted-ca-file has no effect on http://0."),
            (peers(secure, "--peer-client-cert-auth"), "--peer-client-cert-auth would admit"),
            (peers(secure, "--peer-crl-file=l"), "--peer-crl-file has no effect"),
            (peers(secure, "--peer-cert-allowed-cn=n"), "--peer-cert-allowed-cn has no effect"),
        ] {
            let text = refusal(&line).expect(&line);
            assert!(text.starts_with(begins) && text.ends_with(&format!("--allow-unsafe={name}")), "{line}: {text}");
            assert!(refusal(&format!("{line} --allow-unsafe=plain-archive")).is_some(), "{line}");
            assert_eq!(refusal(&format!("{line} --allow-unsafe=plain-archive,{name}")), None);
            assert_eq!(refusal(&format!("{line} --allow-unsafe={name} --allow-unsafe=plain-archive")), None);
        }
    }

    #[test]
    fn usual_command_lines_need_no_override() {
        let guard = format!("{CLIENT_TLS} --client-cert-auth --trusted-ca-file=a");
        for line in [
            format!("{guard} --listen-client-urls=https://0.0.0.0:1,http://127.0.0.1:2,http://[::1]:3,unix:///s"),
            format!("{guard} --listen-client-urls=https://0.0.0.0:1 --listen-metrics-urls=http://0.0.0.0:2"),
            format!("{guard} --listen-client-urls=https://0.0.0.0:1 --listen-peer-urls=http://0.0.0.0:2"),
            format!("{guard} --roles=consensus --listen-client-urls=http://0.0.0.0:1"),
            format!("{FANOUT} --trusted-ca-file=a --peer-client-cert-auth --listen-client-urls=http://0.0.0.0:1"),
            "--auto-tls --peer-auto-tls --listen-client-urls=https://0.0.0.0:1 --listen-peer-urls=https://0.0.0.0:2"
                .into(),
        ] {
            assert_eq!(refusal(&line), None, "{line}");
        }
    }

    #[test]
    fn self_signed_peers_conflict_with_a_check_of_peers() {
        for check in ["--peer-client-cert-auth", "--peer-trusted-ca-file=a"] {
            let line = format!("--peer-auto-tls --listen-peer-urls=https://127.0.0.1:1 {check}");
            assert!(refusal(&line).expect(&line).starts_with("--peer-auto-tls conflicts"));
        }
    }
}
