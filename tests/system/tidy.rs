//! Checks the structure of the project: its layers, file sizes, and whether the docs match the code.

mod crates;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Each crate, and the crates of this project that it may use. Dependencies point one way: server → gateway → service →
/// rpc → fanout → model, and server → consensus → state → eventlog → model. Fanout and consensus don't know each other.
const LAYERS: &[(&str, &[&str])] = &[
    // Any crate may use it, in tests only.
    ("testkit", &[]),
    ("features", &["bench", "fuzz", "sim"]),
    ("api", &[]),
    ("http2", &[]),
    ("tls", &["dns", "text"]),
    ("dns", &[]),
    ("snapshot", &["api"]),
    ("model", &["api"]),
    ("eventlog", &["api", "text", "model"]),
    ("text", &[]),
    // Neither knows the other, or the replica.
    ("state", &["api", "model", "eventlog"]),
    ("raft-log", &["model"]),
    ("plane", &["api", "model", "state"]),
    ("consensus", &["api", "model", "eventlog", "state", "plane", "raft-log"]),
    ("cells", &["api", "model", "eventlog", "plane", "state", "consensus", "text"]),
    ("fanout", &["api", "model"]),
    ("transport", &["api", "text", "tls", "model", "eventlog", "consensus", "plane", "state"]),
    // These four know only the interface to the leader, so a change to raft doesn't compile them again.
    ("rpc", &["api", "model", "state", "plane", "fanout"]),
    ("service", &["api", "text", "tls", "snapshot", "model", "eventlog", "state", "plane", "fanout", "rpc"]),
    ("gateway", &["api", "tls", "model", "eventlog", "state", "plane", "fanout", "rpc", "service"]),
    ("archive", &["api", "text", "tls", "model", "eventlog", "state", "plane"]),
    ("mirror", &["api", "text", "tls", "snapshot", "model", "eventlog", "consensus", "plane", "state"]),
    ("bench", &["api", "tls"]),
    // A library for others: it reaches servers by their public API only.
    ("client", &["api", "tls"]),
    // etcdctl's commands, made of the client's calls.
    ("ctl", &["api", "tls", "dns", "text", "client"]),
    // A node's files, its settings, and what it tells its operator. None of them starts a node.
    ("data-dir", &["text", "model", "consensus"]),
    (
        "config",
        &[
            "api",
            "text",
            "tls",
            "model",
            "consensus",
            "fanout",
            "transport",
            "rpc",
            "service",
            "mirror",
            "archive",
            "data-dir",
            "state",
        ],
    ),
    (
        "report",
        &["api", "text", "tls", "model", "consensus", "fanout", "transport", "service", "gateway", "config", "state"],
    ),
    // The running server, and the program around it.
    (
        "node",
        &[
            "api",
            "http2",
            "text",
            "tls",
            "dns",
            "model",
            "eventlog",
            "consensus",
            "fanout",
            "transport",
            "rpc",
            "service",
            "gateway",
            "mirror",
            "archive",
            "client",
            "data-dir",
            "config",
            "report",
            "cells",
            "plane",
            "state",
        ],
    ),
    (
        "server",
        &[
            "node",
            "data-dir",
            "config",
            "report",
            "api",
            "text",
            "tls",
            "model",
            "eventlog",
            "consensus",
            "transport",
            "service",
            "mirror",
            "archive",
            "bench",
            "client",
            "ctl",
            "snapshot",
            "state",
        ],
    ),
    // Checks of what the others decode.
    (
        "fuzz",
        &[
            "api",
            "http2",
            "tls",
            "snapshot",
            "model",
            "eventlog",
            "transport",
            "rpc",
            "service",
            "gateway",
            "archive",
            "server",
            "fuzz",
            "raft-log",
            "state",
        ],
    ),
    // The program beside the library is of the same name.
    ("micro", &["state", "model", "eventlog", "fanout"]),
    (
        "sim",
        &[
            "api",
            "model",
            "eventlog",
            "consensus",
            "fanout",
            "rpc",
            "service",
            "gateway",
            "snapshot",
            "mirror",
            "archive",
            "sim",
            "cells",
            "plane",
            "raft-log",
            "state",
        ],
    ),
];

/// A file with more lines than this should be split.
const FILE_LINES_MAX: usize = 800;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ lies in the project").to_path_buf()
}

fn rust_files(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in
        fs::read_dir(dir).expect("a folder of the project").map(|entry| entry.expect("a readable entry").path())
    {
        if entry.is_dir() && !entry.ends_with("target") && !entry.ends_with("node_modules") {
            rust_files(&entry, found);
        } else if entry.extension().is_some_and(|extension| extension == "rs") {
            found.push(entry);
        }
    }
}

/// The names of this project's crates that `text` mentions with `before` in front of the name.
fn mentioned(text: &str, before: &str) -> BTreeSet<String> {
    text.match_indices(before)
        .map(|(at, _)| {
            text[at + before.len()..]
                .chars()
                .take_while(|c| c.is_ascii_alphanumeric() || "-_".contains(*c))
                .collect::<String>()
                .replace('_', "-")
        })
        .filter(|name| LAYERS.iter().any(|(layer, _)| layer == name))
        .collect()
}

/// The crates of this project that `text` names in paths.
fn paths(text: &str) -> BTreeSet<String> {
    let is_path = |name: &String| text.contains(&format!("tailwater_{name}::").replace('-', "_"));
    mentioned(text, "tailwater_").into_iter().filter(is_path).collect()
}

/// A file without its comments.
fn code(file: &Path) -> String {
    let text = fs::read_to_string(file).expect("a source file");
    text.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

#[test]
fn no_crate_reaches_up() {
    for (layer, allowed) in LAYERS {
        let dir = root().join("crates").join(layer);
        let manifest = fs::read_to_string(dir.join("Cargo.toml")).expect("each crate has a manifest");
        let dependencies = manifest.split("[dependencies]").nth(1).unwrap_or_default();
        // A crate that uses the testkit lists it first among its dev-dependencies.
        let dependencies = dependencies.replace("[dev-dependencies]\ntailwater-testkit", "");
        for name in mentioned(&dependencies, "tailwater-") {
            assert!(allowed.contains(&name.as_str()), "crates/{layer}/Cargo.toml depends on {name}");
        }
        let mut files = Vec::new();
        // A crate's own integration tests see it from outside.
        rust_files(&dir.join("src"), &mut files);
        for file in files {
            let text = code(&file);
            for name in mentioned(&text, "use tailwater_").into_iter().chain(paths(&text)) {
                // The program of a crate uses the library beside it.
                let is_own = name == *layer && file.ends_with("src/main.rs");
                assert!(
                    is_own || name == "testkit" || allowed.contains(&name.as_str()),
                    "{} imports {name}",
                    file.display()
                );
            }
        }
    }
}

/// Any other way would pass the caller's `ETCD*`, `TAILWATER_*` and cloud variables on. Slim images have no `kill`.
#[test]
fn tests_start_and_signal_programs_through_the_testkit() {
    let mut files = Vec::new();
    rust_files(&root().join("crates"), &mut files);
    rust_files(&root().join("tests/system"), &mut files);
    let is_test = |file: &&PathBuf| {
        let inside = file.strip_prefix(root()).expect("it was found there");
        inside.iter().any(|part| part == "tests" || part == "tests.rs") && !inside.ends_with("system/tidy.rs")
    };
    let is_at_fault = |file: &&PathBuf| {
        let text = code(file).replace("clap::Command::new(", "");
        text.contains("Command::new(") || text.contains("command(\"kill\")")
    };
    let at_fault: Vec<_> = files.iter().filter(is_test).filter(is_at_fault).collect();
    assert!(at_fault.is_empty(), "use `command`, `async_command` and `signal` of the testkit in {at_fault:#?}");
}

fn files_that_serve_calls() -> Vec<PathBuf> {
    let mut files = Vec::new();
    for name in ["rpc", "service", "gateway"] {
        rust_files(&root().join("crates").join(name).join("src"), &mut files);
    }
    files
}

/// Whoever audits what a client can claim reads only that list.
#[test]
fn each_of_our_headers_is_listed_with_the_sender() {
    let list = fs::read_to_string(root().join("crates/rpc/src/sender.rs")).expect("the list of headers");
    for file in files_that_serve_calls().into_iter().chain([root().join("crates/api/src/grpc.rs")]) {
        for rest in code(&file).split("\"tailwater-").skip(1).filter(|rest| !rest.starts_with('"')) {
            let name = format!("`tailwater-{}`", rest.split('"').next().unwrap_or_default());
            assert!(list.contains(&name), "rpc/src/sender.rs doesn't list {name}, which {} uses", file.display());
        }
    }
}

#[test]
fn each_function_on_the_way_of_a_put_has_the_call_that_its_row_names() {
    let text = fs::read_to_string(root().join("docs/internals/architecture.md")).expect("the page");
    let rows = text.lines().map(|line| line.split('`').collect::<Vec<_>>());
    let steps: Vec<_> = rows.filter(|row| row[0] == "| " && row[1].ends_with(".rs")).collect();
    assert!(steps.len() > 20, "{steps:?}");
    for step in steps {
        let (file, function, call) = (step[1], step[3], step[step.len() - 2]);
        let has_call = |item: &str| item.split(['(', '<']).next() == Some(function) && item.contains(call);
        let source = code(&root().join("crates").join(file.replacen('/', "/src/", 1)));
        assert!(source.split("fn ").any(has_call), "{function} in {file} lacks {call}");
    }
}

/// The compiler then demands each property of a new method.
#[test]
fn methods_are_named_by_their_paths_once_and_have_no_default_property() {
    assert!(!code(&root().join("crates/rpc/src/methods/properties.rs")).contains("_ =>"));
    let files = files_that_serve_calls();
    for file in files.iter().filter(|file| !file.ends_with("tests.rs") && !file.ends_with("rpc/src/methods.rs")) {
        let text = code(file);
        let product = text.split("#[cfg(test)]\nmod ").next().unwrap_or_default();
        for start in ["\"/etcdserverpb.", "\"/v3electionpb.", "\"/v3lockpb.", "\"/grpc.health."] {
            assert!(!product.contains(start), "{} names a method by its path; use `Method`", file.display());
        }
    }
}

#[test]
fn every_crate_has_its_place_in_the_layers() {
    for entry in fs::read_dir(root().join("crates")).expect("crates/") {
        let name = entry.expect("a readable entry").file_name();
        assert!(LAYERS.iter().any(|(layer, _)| name == *layer), "add crates/{} to LAYERS", name.display());
    }
}

/// Returns each package that cargo would compile for `selection`, with its features.
fn features(selection: &[&str]) -> BTreeSet<String> {
    let mut tree = tailwater_testkit::command(env!("CARGO"));
    tree.args(["tree", "--frozen", "--prefix=none", "--format={p} {f}"]).args(selection).current_dir(root());
    let output = tree.output().expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn make_run_and_the_tests_share_their_build() {
    let (of_run, of_tests) = (features(&["-p", "tailwater-features"]), features(&["--workspace"]));
    let twice: Vec<_> = of_run.difference(&of_tests).collect();
    assert!(twice.is_empty(), "tests turn on more features of {twice:?}: add them to crates/features/Cargo.toml");
}

/// `cargo install --git` doesn't read `.cargo/config.toml`.
#[test]
fn every_documented_build_is_free_of_jitter_entropy() {
    let read = |path| fs::read_to_string(root().join(path)).expect("a file of the project");
    assert!(read(".cargo/config.toml").contains("\nAWS_LC_SYS_NO_JITTER_ENTROPY = \"1\"\n"));
    let pages = read("README.md") + &read("docs/operating/installing.md");
    let installs: Vec<_> = pages.lines().filter(|line| line.contains("cargo install")).collect();
    let has_variable = |line: &&str| line.contains("AWS_LC_SYS_NO_JITTER_ENTROPY=1 cargo install");
    assert!(!installs.is_empty() && installs.iter().all(has_variable), "{installs:?}");
}

#[test]
fn no_file_is_too_long() {
    let mut files = Vec::new();
    rust_files(&root().join("crates"), &mut files);
    rust_files(&root().join("tests"), &mut files);
    for file in files {
        let lines = fs::read_to_string(&file).expect("a source file").lines().count();
        assert!(lines <= FILE_LINES_MAX, "{} has {lines} lines; split it by what a reader looks for", file.display());
    }
}

#[test]
fn list_and_watch_paths_build_no_event_messages() {
    // The write plane answers with messages (prev_kv of a put); the read plane never does: it sends stored bytes.
    let mut files = Vec::new();
    rust_files(&root().join("crates/fanout/src"), &mut files);
    let service = root().join("crates/service/src");
    rust_files(&service.join("answer/range"), &mut files);
    let names = ["answer/range.rs", "methods/range.rs", "methods/range_stream.rs", "methods/watch.rs"];
    files.extend(names.map(|name| service.join(name)));
    files.retain(|file| !file.ends_with("tests.rs"));
    for file in files {
        let text = code(&file);
        let product = text.split("#[cfg(test)]").next().unwrap_or_default();
        assert!(!product.contains("mvccpb"), "{} mentions mvccpb: events are encoded once, at apply", file.display());
    }
}

#[test]
fn each_of_etcds_error_messages_is_written_once() {
    let (mut files, mut seen) = (Vec::new(), BTreeSet::new());
    for (layer, _) in LAYERS {
        rust_files(&root().join("crates").join(layer).join("src"), &mut files);
    }
    for file in files.iter().filter(|file| !file.ends_with("tests.rs")) {
        let text = code(file);
        let product = text.split("#[cfg(test)]\nmod ").next().unwrap_or_default();
        let messages = product.split("\"etcdserver: ").skip(1).filter_map(|rest| rest.split('"').next());
        for message in messages.filter(|message| !message.is_empty()) {
            let is_table = file.ends_with("rpc/src/status.rs") || file.ends_with("api/src/errors.rs");
            assert!(is_table && seen.insert(message.to_owned()), "{} repeats {message:?}", file.display());
        }
    }
    assert!(seen.len() > 40, "only {} messages were found", seen.len());
}

/// The prefixes of our metric names.
const METRIC_PREFIXES: &[&str] = &["tailwater_", "etcd_", "grpc_server_", "process_", "os_fd_"];

/// The names of metrics among the words of `text`; those of a histogram's parts stand for the histogram.
fn metric_names(text: &str) -> BTreeSet<String> {
    let is_part = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    text.split(|c| !is_part(c))
        .filter(|word| METRIC_PREFIXES.iter().any(|prefix| word.starts_with(prefix) && word.len() > prefix.len()))
        .map(|word| ["_bucket", "_sum", "_count"].iter().find_map(|part| word.strip_suffix(part)).unwrap_or(word))
        .map(str::to_owned)
        .collect()
}

/// The names of the metrics that the code has.
fn metrics_in_code() -> BTreeSet<String> {
    let mut files = Vec::new();
    rust_files(&root().join("crates"), &mut files);
    // A name is a whole literal: what is between two quotes.
    let is_name = |part: &&str| !part.contains(|c: char| !(c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_'));
    let product = files.iter().filter(|file| file.components().any(|part| part.as_os_str() == "src"));
    let known: BTreeSet<String> = product
        .flat_map(|file| code(file).split('"').filter(is_name).flat_map(metric_names).collect::<Vec<_>>())
        .collect();
    assert!(known.len() > 50, "only {} metrics were found in the code", known.len());
    known
}

#[test]
fn the_operators_guide_lists_exactly_our_metrics() {
    let known = metrics_in_code();
    let told =
        metric_names(&fs::read_to_string(root().join("docs/reference/metrics.md")).expect("the operators' guide"));
    let missing: Vec<_> = known.difference(&told).collect();
    assert!(missing.is_empty(), "docs/reference/metrics.md does not explain {missing:?}");
    let made_up: Vec<_> = told.difference(&known).collect();
    assert!(made_up.is_empty(), "docs/reference/metrics.md names metrics that the code does not have: {made_up:?}");
}

/// The rows of the tables of one of the documents about compatibility: what their first cells name between backticks,
/// and what the last cell says.
fn rows(document: &str) -> Vec<(Vec<String>, String)> {
    let path = root().join("docs/reference/compatibility").join(document);
    let text = fs::read_to_string(path).expect("a document about compatibility");
    let rows = text.lines().filter_map(|line| {
        let mut cells = line.strip_prefix("| `")?.trim_end_matches(" |").split(" | ");
        let (first, last) = (format!("`{}", cells.next()?), cells.last()?.to_owned());
        Some((first.split('`').skip(1).step_by(2).map(str::to_owned).collect(), last))
    });
    rows.collect()
}

/// Says which of `known` have no row in the document, and which rows have nothing behind them.
fn assert_rows(document: &str, known: &BTreeSet<String>, told: &BTreeSet<String>) {
    let missing: Vec<_> = known.difference(told).collect();
    assert!(missing.is_empty(), "docs/reference/compatibility/{document} has no row of {missing:?}");
    let made_up: Vec<_> = told.difference(known).collect();
    assert!(made_up.is_empty(), "docs/reference/compatibility/{document} has rows of {made_up:?}, which are not there");
}

#[test]
fn the_compatibility_table_lists_exactly_our_methods() {
    let text = code(&root().join("crates/rpc/src/methods.rs"));
    let product = text.split("#[cfg(test)]").next().unwrap_or_default();
    // "/package.Service/Method"
    let method = |literal: &str| {
        let (service, name) = literal.strip_prefix('/')?.split_once('/')?;
        Some(format!("{}/{name}", service.rsplit('.').next()?))
    };
    let known: BTreeSet<String> = product.split('"').filter_map(method).collect();
    assert!(known.len() > 40, "only {} methods were found in the code", known.len());
    let is_method = |name: &String| name.starts_with(|c: char| c.is_ascii_uppercase()) && name.contains('/');
    let told = rows("api.md").into_iter().flat_map(|(names, _)| names).filter(is_method).collect();
    assert_rows("api.md", &known, &told);
}

#[test]
fn the_compatibility_table_lists_exactly_etcds_flags() {
    let text = code(&root().join("crates/config/src/etcd_name/table.rs"));
    let flag = |row: &str| Some(format!("--{}", row.trim_start().strip_prefix('"')?.split('"').next()?));
    let known: BTreeSet<String> = text.split("row(").skip(1).filter_map(flag).collect();
    assert!(known.len() > 100, "only {} flags were found in the code", known.len());
    let told =
        rows("flags.md").into_iter().flat_map(|(names, _)| names).filter(|name| name.starts_with("--")).collect();
    assert_rows("flags.md", &known, &told);
}

#[test]
fn the_compatibility_table_lists_exactly_the_etcd_metrics_that_we_export() {
    let known = metrics_in_code();
    let (own, etcds): (BTreeSet<_>, BTreeSet<_>) = known.into_iter().partition(|name| name.starts_with("tailwater_"));
    let rows = rows("metrics.md");
    let there = rows.iter().filter(|(_, says)| !says.starts_with("not there")).flat_map(|(names, _)| names);
    assert_rows("metrics.md", &etcds, &there.filter(|name| !metric_names(name).is_empty()).cloned().collect());
    // What stands in for one that is missing is there.
    let named = rows.iter().flat_map(|(_, says)| metric_names(says)).filter(|name| !name.ends_with('_'));
    let made_up: Vec<_> = named.filter(|name| name.starts_with("tailwater_") && !own.contains(name)).collect();
    assert!(made_up.is_empty(), "docs/reference/compatibility/metrics.md refers to {made_up:?}, which are not there");
}

#[test]
fn the_guide_for_clients_shows_code_that_is_run() {
    let guide = fs::read_to_string(root().join("docs/start/clients.md")).expect("the guide for clients");
    let run = fs::read_to_string(root().join("tests/clients/go/informer/informer.go")).expect("the informer in Go");
    let blocks: Vec<&str> = guide.split("```go\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    assert!(!blocks.is_empty(), "docs/start/clients.md shows no Go");
    for block in blocks {
        assert!(run.contains(block.trim_end()), "docs/start/clients.md shows Go that is not in informer.go:\n{block}");
    }
}
