//! `tailwater bundle`, as far as it needs neither root nor systemd. `tests/deploy/units` and `tests/machines` install.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, KeyPair, KeyUsagePurpose};
use tailwater_testkit::free_port;

use crate::support::{Server, command, limited, tailwater};

const THREE: &str = "m1=192.0.2.1 m2=2001:db8::2 m3=m3.example.com,etcd.example.com";

fn create(directory: &Path, arguments: &str) -> Result<String, String> {
    command(&format!("bundle create {} {arguments}", directory.display()))
}

fn files(directory: &Path) -> BTreeMap<String, String> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    entries.map(|it| (it.file_name().into_string().unwrap(), fs::read_to_string(it.path()).unwrap())).collect()
}

/// Returns the names of the files that are new or differ.
fn changed(before: &BTreeMap<String, String>, directory: &Path) -> Vec<String> {
    files(directory).into_iter().filter(|(name, text)| before.get(name) != Some(text)).map(|(name, _)| name).collect()
}

fn founds(directory: &Path, name: &str) -> bool {
    files(directory)[&format!("{name}.bundle")].contains("\nTAILWATER_INITIAL_CLUSTER_STATE=new\n")
}

#[test]
fn keys_are_private_and_no_bundle_has_the_key_of_an_authority() {
    let home = tempfile::tempdir().unwrap();
    create(home.path(), THREE).unwrap();
    let files = files(home.path());
    for (name, text) in &files {
        let mode = fs::metadata(home.path().join(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode, if text.contains("PRIVATE KEY") { 0o600 } else { 0o644 }, "{name}");
        for key in ["ca.key", "peer-ca.key", "root.key"] {
            assert_eq!(text.contains(&files[key]), name == key, "{key} in {name}");
        }
    }
    let cluster = "=m1=https://192.0.2.1:2380,m2=https://[2001:db8::2]:2380,m3=https://m3.example.com:2380\n";
    assert!(files["m3.bundle"].contains(cluster) && files["m3.bundle"].contains("PEER_URLS=https://0.0.0.0:2380\n"));
}

#[test]
fn later_runs_keep_the_authorities_and_edits_and_found_nothing() {
    let home = tempfile::tempdir().unwrap();
    let directory = home.path();
    create(directory, THREE).unwrap();
    let first = files(directory);
    assert!(create(directory, THREE).unwrap().contains("Nothing has changed"));
    assert!(changed(&first, directory).is_empty() && founds(directory, "m1"));

    create(directory, "--fanout f1=192.0.2.5").unwrap();
    assert_eq!(changed(&first, directory), ["f1.bundle", "nodes.txt"]);
    assert!(create(directory, "m4=192.0.2.4").unwrap().contains("member add m4"));
    assert!(["m1", "m2", "m3", "m4"].iter().all(|name| !founds(directory, name)));

    let edited = format!(
        "\u{feff}{}",
        first["m1.bundle"].replace("8GiB", "20GiB").replace(":2381", ":9000").replace('\n', "\r\n")
    );
    fs::write(directory.join("m1.bundle"), edited).unwrap();
    command(&format!("bundle renew {}", directory.display())).unwrap();
    let renewed = changed(&first, directory);
    assert!(renewed.contains(&"root.crt".into()) && !renewed.iter().any(|name| name.contains("ca.")), "{renewed:?}");
    assert!(["m1", "m2", "m3", "m4"].iter().all(|name| !founds(directory, name)));

    create(directory, "m1=192.0.2.9 --founding").unwrap();
    let corrected = &files(directory)["m1.bundle"];
    assert!(corrected.contains("=http://192.0.2.9:9000\n"), "{corrected}");
    assert!(
        corrected.contains("=20GiB\n") && !corrected.contains("192.0.2.1") && founds(directory, "m2"),
        "{corrected}"
    );
}

#[test]
fn a_refused_run_changes_nothing() {
    let home = tempfile::tempdir().unwrap();
    let directory = &home.path().join("cluster");
    assert!(create(directory, "m1=192.0.2.1 m2=192.0.2.1").unwrap_err().contains("the same address"));
    assert!(!directory.exists());
    create(directory, THREE).unwrap();
    for (missing, arguments, reason) in [
        ("root.key", "--fanout m1=192.0.2.7", "choose another name"),
        ("peer-ca.key", "m4=192.0.2.4", "never replaced"),
        ("nodes.txt", THREE, "name a new directory"),
    ] {
        fs::remove_file(directory.join(missing)).unwrap();
        let before = files(directory);
        assert!(create(directory, arguments).unwrap_err().contains(reason), "{arguments}");
        assert_eq!(files(directory), before);
    }
}

/// Each of these is refused before the command looks for systemd.
#[test]
fn a_damaged_bundle_or_one_for_another_machine_is_refused() {
    let home = tempfile::tempdir().unwrap();
    create(home.path(), "m1=192.0.2.1").unwrap();
    let files = files(home.path());
    let (whole, file) = (&files["m1.bundle"], home.path().join("edited"));
    // A certificate ends with its signature.
    let damaged = |section: &str| {
        let start = whole.find(&format!("==> {section}")).unwrap();
        let at = start + whole[start..].find("-----END").unwrap() - 20;
        let at = at - usize::from(&whole[at..=at] == "\n");
        format!("{}{}{}", &whole[..at], if &whole[at..=at] == "A" { "B" } else { "A" }, &whole[at + 1..])
    };
    for (text, reason) in [
        (whole.clone(), "again with the right address and --founding"),
        (damaged("server.crt"), "it is damaged"),
        (damaged("ca.crt"), "its authority is damaged"),
        (whole[..whole.len() - 60].to_owned(), "the key is damaged"),
        (whole.replace(&files["peer-ca.crt"], &files["ca.crt"]), "another authority has signed it"),
        (whole.replace("8GiB", "much"), "quota-backend-bytes"),
        (files["client.env"].clone(), "this is not a bundle"),
    ] {
        fs::write(&file, text).unwrap();
        let error = command(&format!("bundle install {}", file.display())).unwrap_err();
        assert!(error.contains(reason), "{reason}: {error}");
    }
}

#[test]
fn a_misplaced_or_wrong_line_is_named_by_its_number_in_the_file() {
    let home = tempfile::tempdir().unwrap();
    create(home.path(), "m1=192.0.2.1").unwrap();
    let (whole, file) = (&files(home.path())["m1.bundle"], home.path().join("m1.bundle"));
    let line = "TAILWATER_AUDIT_PREFIX=/secrets/ # for the auditors";
    let lines: Vec<&str> = whole.lines().collect();
    for at in [0, 6, lines.len() / 2, lines.len() - 1, lines.len()] {
        fs::write(&file, [&lines[..at], &[line], &lines[at..]].concat().join("\r\n")).unwrap();
        let error = command(&format!("bundle install {}", file.display())).unwrap_err();
        assert!(error.contains(&format!(": line {}", at + 1)), "{at}: {error}");
        // A renewal must neither drop the line nor make it look intended.
        command(&format!("bundle renew {}", home.path().display())).ok();
        assert!(fs::read_to_string(&file).unwrap().contains(line), "{at}");
    }
}

#[test]
fn no_message_shows_a_key() {
    let home = tempfile::tempdir().unwrap();
    create(home.path(), "m1=192.0.2.1").unwrap();
    let before = files(home.path());
    for (name, run) in [("m1.bundle", "install {}/m1.bundle"), ("m1.bundle", "renew {}"), ("ca.key", "renew {}")] {
        let secret = before[name].split("PRIVATE KEY-----\n").nth(1).unwrap().lines().next().unwrap();
        for damage in ["\n", "!", "\n-"] {
            fs::write(home.path().join(name), before[name].replace(secret, &format!("{secret}{damage}"))).unwrap();
            let run = run.replace("{}", &home.path().display().to_string());
            let said = command(&format!("bundle {run}")).unwrap_or_else(|error| error);
            assert!(!said.contains(&secret[48..]), "{said}");
        }
        fs::write(home.path().join(name), &before[name]).unwrap();
    }
}

#[test]
fn a_cluster_may_have_more_nodes_than_the_command_may_have_open_files() {
    let home = tempfile::tempdir().unwrap();
    let mut create = tailwater(&["bundle", "create", home.path().to_str().unwrap(), "m1=192.0.2.1"]);
    create.args((2..42).map(|number| format!("--fanout=f{number}=192.0.2.{number}")));
    let done = limited("ulimit -n 32", &create).output().unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
}

#[test]
fn new_authorities_use_p384() {
    let home = tempfile::tempdir().unwrap();
    create(home.path(), "m1=127.0.0.1").unwrap();
    for name in ["ca.key", "peer-ca.key"] {
        assert_eq!(KeyPair::from_pem(&files(home.path())[name]).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P384_SHA384);
    }
    assert_m1_accepts_the_client_only_on_its_client_port(home.path());
}

#[test]
fn authorities_with_p256_still_renew_and_add_nodes() {
    let home = tempfile::tempdir().unwrap();
    create(home.path(), "m1=127.0.0.1").unwrap();
    // As 0.6.0 made them.
    for (file, side) in [("ca", "clients"), ("peer-ca", "peers")] {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, format!("tailwater-0123 {side}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        fs::write(home.path().join(format!("{file}.crt")), params.self_signed(&key).unwrap().pem()).unwrap();
        fs::write(home.path().join(format!("{file}.key")), key.serialize_pem()).unwrap();
    }
    fs::remove_file(home.path().join("m1.bundle")).unwrap();
    let before = files(home.path());
    command(&format!("bundle renew {}", home.path().display())).unwrap();
    // This unpacks the bundle over the authorities' certificates, so it gets a copy.
    let copy = tempfile::tempdir().unwrap();
    for (name, text) in files(home.path()) {
        fs::write(copy.path().join(name), text).unwrap();
    }
    assert_m1_accepts_the_client_only_on_its_client_port(copy.path());
    create(home.path(), "m1=192.0.2.1 --fanout f1=192.0.2.5").unwrap();
    let changed = changed(&before, home.path());
    assert!(!changed.iter().any(|name| name.contains("ca.")), "{changed:?}");
    // An install checks the signatures before the address.
    let error = command(&format!("bundle install {}/f1.bundle", home.path().display())).unwrap_err();
    assert!(error.contains("doesn't have that address"), "{error}");
}

fn assert_m1_accepts_the_client_only_on_its_client_port(home: &Path) {
    let path = |name: &str| home.join(name).display().to_string();
    for section in files(home)["m1.bundle"].split("==> ").skip(1) {
        let (name, text) = section.split_once(" <==\n").unwrap();
        fs::write(path(name), text).unwrap();
    }
    let port = free_port();
    let data = tempfile::tempdir().unwrap();
    let mut flags = crate::support::serve_flags(port, data.path());
    flags = flags.iter().map(|flag| flag.replace("http:", "https:")).collect();
    let peer = flags.last().unwrap().split_once('=').unwrap().1.to_owned();
    for (side, own, authority) in [("", "server", "ca.crt"), ("peer-", "peer", "peer-ca.crt")] {
        flags.push(format!("--{side}cert-file={}.crt", path(own)));
        flags.push(format!("--{side}key-file={}.key", path(own)));
        flags.extend([format!("--{side}trusted-ca-file={}", path(authority)), format!("--{side}client-cert-auth")]);
    }
    let mut server = Server::spawn(port, home.join("log"), &flags);
    server.wait_ready();
    let put = |url: &str, authority: &str| {
        let (authority, root) = (path(authority), path("root"));
        let tls = format!("--cacert={authority} --cert={root}.crt --key={root}.key --command-timeout=2s");
        command(&format!("put k v --endpoints={url} {tls}"))
    };
    assert_eq!(put(&format!("https://localhost:{port}"), "ca.crt").unwrap(), "OK\n");
    put(&peer, "peer-ca.crt").unwrap_err();
    server.wait_for("certificate signed by unknown authority");
}
