use rcgen::{CertificateParams, CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair, RevokedCertParams};
use time::{Duration, OffsetDateTime};

use super::*;

fn revocation_list(serial: u64) -> rcgen::CertificateRevocationList {
    let now = OffsetDateTime::now_utc();
    let revoked = RevokedCertParams {
        serial_number: serial.into(),
        revocation_time: now,
        reason_code: None,
        invalidity_date: None,
    };
    let list = CertificateRevocationListParams {
        this_update: now,
        next_update: now + Duration::days(1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    list.signed_by(&Issuer::new(CertificateParams::default(), KeyPair::generate().expect("a key"))).expect("signed")
}

#[test]
fn every_revocation_list_of_a_file_counts() {
    let lists = [revocation_list(5), revocation_list(6)];
    let pem = lists.each_ref().map(|list| list.pem().expect("PEM").into_bytes()).concat();
    let der = lists.each_ref().map(|list| list.der().to_vec()).concat();
    for file in [pem, der] {
        assert_eq!(revoked_in(Path::new("f"), &file).expect("two lists"), BTreeSet::from([vec![5], vec![6]]));
        assert!(revoked_in(Path::new("f"), &file[..file.len() - 40]).is_err(), "the second list is cut off");
    }
}
