use std::fs;

use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use tempfile::TempDir;
use time::Duration;

use super::*;

type Change = fn(&mut CertificateParams);

/// The files of a node that trusts one authority.
struct Node {
    dir: TempDir,
    trusted: Issuer<'static, KeyPair>,
}

fn authority(name: &str) -> (String, Issuer<'static, KeyPair>) {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().expect("a key");
    (params.self_signed(&key).expect("signed").pem(), Issuer::new(params, key))
}

impl Node {
    fn new() -> Self {
        let (pem, trusted) = authority("ca");
        let node = Self { dir: tempfile::tempdir().expect("a directory"), trusted };
        node.write("ca", &pem);
        node
    }

    fn write(&self, name: &str, text: &str) {
        let beside = self.dir.path().join("new");
        fs::write(&beside, text).expect("written");
        fs::rename(beside, self.dir.path().join(name)).expect("renamed");
    }

    fn issue(&self, issuer: &Issuer<'_, KeyPair>, change: Change) {
        let mut params = CertificateParams::new(["::1".to_owned()]).expect("an address");
        params.distinguished_name.push(DnType::CommonName, "node");
        change(&mut params);
        let key = KeyPair::generate().expect("a key");
        self.write("cert", &params.signed_by(&key, issuer).expect("signed").pem());
        self.write("key", &key.serialize_pem());
    }

    fn presented(&self) -> Presented {
        let file = |name| self.dir.path().join(name);
        let mut presented = Presented::new(file("cert"), file("key"));
        presented.serve_at(&["https://[::1]:2380".into()]);
        presented.dial();
        let allowed_cns = vec!["node".into()];
        presented.expect_rules_of(&TlsConfig { trusted_ca_file: Some(file("ca")), allowed_cns, ..Default::default() });
        presented
    }
}

fn verdict(presented: &mut Presented) -> String {
    // Files that are written within one tick of the kernel's clock may have equal stamps.
    presented.stamps.clear();
    presented.refresh();
    presented.rejection().unwrap_or_default().to_owned()
}

#[test]
fn a_renewal_that_breaks_a_rule_is_rejected_until_it_is_replaced() {
    let node = Node::new();
    let (_, stranger) = authority("stranger");
    let renewals: [(_, Change, _); 5] = [
        (&node.trusted, |it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth], "clientAuth"),
        (&node.trusted, |it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth], "serverAuth"),
        (&node.trusted, |it| it.subject_alt_names.clear(), "::1"),
        (&node.trusted, |it| it.distinguished_name.push(DnType::CommonName, "other"), "other"),
        (&stranger, |_| {}, "unknown authority"),
    ];
    let mut presented = node.presented();
    for (issuer, change, reason) in renewals {
        node.issue(&node.trusted, |_| {});
        assert_eq!(verdict(&mut presented), "");
        node.issue(issuer, change);
        assert!(verdict(&mut presented).contains(reason), "{reason}: {:?}", presented.rejection());
    }
    node.write("key", "truncated");
    assert_ne!(verdict(&mut presented), "", "the rejected certificate is still in use");
}

#[test]
fn an_authority_or_host_that_never_fitted_does_not_count() {
    let node = Node::new();
    node.issue(&authority("stranger").1, |it| it.subject_alt_names.clear());
    assert_eq!(verdict(&mut node.presented()), "");
}

#[test]
fn a_certificate_from_the_future_is_rejected_until_its_time() {
    let node = Node::new();
    node.issue(&node.trusted, |it| it.not_before = OffsetDateTime::now_utc() + Duration::hours(1));
    let mut presented = node.presented();
    assert_ne!(verdict(&mut presented), "");
    presented.refresh_at((OffsetDateTime::now_utc() + Duration::hours(2)).unix_timestamp());
    assert_eq!(presented.rejection(), None);
}
