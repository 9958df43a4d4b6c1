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

#[test]
fn a_revocation_list_in_der_form_is_not_taken_for_text_around_pem() {
    let (pem, der) = (revocation_list(5).pem().expect("PEM").into_bytes(), revocation_list(6).der().to_vec());
    for parts in [[&pem[..], &der], [&der, &pem], [&pem, &der[..40]]] {
        let error = revoked_in(Path::new("f"), &parts.concat()).expect_err("one list would be ignored");
        assert!(error.to_string().starts_with("f: mixes revocation lists in PEM and DER form"), "{error}");
    }
    let text = format!("\u{feff}0\u{106} Zoë's 10 lists\n{}", String::from_utf8_lossy(&pem));
    for file in [text.clone().into_bytes(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        assert_eq!(revoked_in(Path::new("f"), &file).expect("one list"), BTreeSet::from([vec![5]]));
    }
}

#[test]
fn other_forms_of_certificates_get_a_command_that_converts_them() {
    for (label, command) in [("PKCS7", "openssl pkcs7"), ("TRUSTED CERTIFICATE", "openssl x509")] {
        let file = format!("-----BEGIN {label}-----\nAQID\n-----END {label}-----\n");
        let error = certificates_in(Path::new("f"), file.as_bytes()).expect_err("no certificate").to_string();
        assert!(error.contains(command), "{error}");
    }
}

#[test]
fn a_file_with_bad_bytes_is_refused_with_the_cause() {
    let key = KeyPair::generate().expect("a key");
    let certificate = CertificateParams::default().self_signed(&key).expect("signed");
    let text = certificate.pem() + &key.serialize_pem() + &revocation_list(5).pem().expect("PEM");
    let (path, file) = (Path::new("f"), [b"notes\nof Zo\xeb\n", text.as_bytes()].concat());
    let cause = "is not a PEM file: line 2 is not UTF-8; save the file as UTF-8";
    assert_eq!(certificates_in(path, &file).expect_err("Latin-1").to_string(), format!("f: {cause}"));
    assert_eq!(revoked_in(path, &file).expect_err("Latin-1").to_string(), format!("f: {cause}"));
    assert_eq!(keys::private_key(&file).expect_err("Latin-1"), cause);
    assert!(certificates_in(path, certificate.der()).expect_err("DER").to_string().contains("in DER form"));
    assert!(keys::private_key(&key.serialize_der()).expect_err("DER").contains("in DER form"));
}

#[test]
fn a_block_after_a_byte_order_mark_counts() {
    let key = KeyPair::generate().expect("a key");
    let file = format!("\u{feff}{}", CertificateParams::default().self_signed(&key).expect("signed").pem());
    assert_eq!(certificates_in(Path::new("f"), file.repeat(2).as_bytes()).expect("readable").len(), 2);
}

#[test]
fn files_read_the_same_however_they_are_saved() {
    let key = KeyPair::generate().expect("a key");
    let certificate = CertificateParams::default().self_signed(&key).expect("signed");
    let text = certificate.pem() + &key.serialize_pem();
    let files: [Vec<u8>; 7] = [
        text.replace('\n', "\r\n").into(),
        text.replace('\n', " \t\n").into(),
        text.replace("PRIVATE KEY", "RSA PRIVATE KEY").into(),
        format!("\u{feff}{}", text.trim_end()).into(),
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        format!("Zoë's notes\n{text}{}", &text[..100]).into(),
        format!("# {}{text}", certificate.pem()).into(),
    ];
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("both.pem");
    for (number, file) in files.iter().enumerate() {
        fs::write(&path, file).expect("written");
        assert_eq!(certificates(&path).expect("readable"), [certificate.der().clone()], "file {number}");
        pair(Some(&path), Some(&path), Use::Client).unwrap_or_else(|error| panic!("file {number}: {error}"));
    }
    let refusal = |text: String| {
        fs::write(&path, text).expect("written");
        pair(Some(&path), Some(&path), Use::Client).expect_err("refused").to_string()
    };
    assert!(refusal(text.replace("PRIVATE", "ENCRYPTED PRIVATE")).contains("both.pem: contains an encrypted key"));
    assert!(refusal(text[..text.len() - 40].to_owned()).contains("both.pem: holds a private key that is truncated"));
    let other = KeyPair::generate().expect("a key").serialize_pem();
    assert!(refusal(certificate.pem() + &other).starts_with("tls: private key does not match public key"));
}
