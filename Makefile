# `make run` starts one node on localhost; `make test` runs the quick tests; `make test-all` runs every suite in its short
# form. `make help` lists the rest.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c

TARGET ?= $(or $(CARGO_TARGET_DIR),$(CURDIR)/target)
DATA_DIR ?= default.tailwater
PREFIX ?= /usr/local
export CARGO_TARGET_DIR := $(TARGET)
# Where rustup puts cargo, scripts/go.sh Go, and scripts/tool.sh its tools; they may just have been installed.
export PATH := $(HOME)/.cache/tailwater/bin:$(HOME)/.cache/tailwater/go/bin:$(HOME)/.cargo/bin:$(PATH)
# Before a command that compiles: links RocksDB as scripts/prepare.sh has compiled it, once for all builds on a machine.
# Without it, cargo compiles its own.
ROCKSDB = $(if $(ROCKSDB_LIB_DIR),,$(shell scripts/rocksdb.sh variables))
RELEASE_ROCKSDB = $(if $(ROCKSDB_LIB_DIR),,$(shell scripts/rocksdb.sh variables release))

.PHONY: help prepare prepare-quick prepare-release prepare-lint prepare-quick-tests prepare-rust-tests prepare-tests build quick run install cluster docs dist test test-all test-rest test-deploy test-cuts test-machines test-chart test-kubernetes test-kubeadm test-integrations lint acceptance bench bench-quick bench-full bench-long bench-tier bench-features bench-scale-out bench-control-plane bench-history bench-reference bench-tools reference sim fuzz

help: ## What there is to run.
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 21

prepare:
	@scripts/prepare.sh

prepare-quick:
	@[ -e '$(TARGET)/quick/tailwater' ] || echo 'building tailwater; the first time takes about 10 minutes on two cores ...'
	@scripts/prepare.sh quick

prepare-release:
	@scripts/prepare.sh release

prepare-lint:
	@scripts/prepare.sh lint

prepare-quick-tests:
	@scripts/prepare.sh nextest

prepare-rust-tests:
	@scripts/prepare.sh test

prepare-tests:
	@scripts/prepare.sh all

build: prepare-release ## Build an optimised server in target/release. PGO=1: as fast as a release, but compiled twice.
	@[ -e '$(TARGET)/release/tailwater' ] || echo 'building tailwater; after RocksDB, the first time takes 10 to 20 minutes on two cores ...'
ifeq ($(PGO),1)
	$(RELEASE_ROCKSDB) scripts/pgo.py "$$(rustc --print host-tuple)"
	install -D "$(TARGET)/$$(rustc --print host-tuple)/release/tailwater" "$(TARGET)/release/tailwater"
else
	$(RELEASE_ROCKSDB) cargo build --release --locked -p tailwater
endif

# The same server sooner: less optimised, and with debug assertions. The tests reuse this build; see crates/features.
quick: prepare-quick
	$(ROCKSDB) cargo build --locked -p tailwater -p tailwater-features --bins
	@mkdir -p '$(TARGET)/quick' && ln -sf ../debug/tailwater '$(TARGET)/quick/tailwater'

run: quick ## Build, then serve on 127.0.0.1:2379 with data in $(DATA_DIR).
	@"$(TARGET)/quick/tailwater" serve --data-dir "$(DATA_DIR)"

install: ## Copy the program that was built to $(PREFIX)/bin.
	@[ -e '$(TARGET)/release/tailwater' ] || { echo "nothing is built yet: run 'make build' first, as yourself"; exit 1; }
	install -D -m 755 '$(TARGET)/release/tailwater' '$(DESTDIR)$(PREFIX)/bin/tailwater'

cluster: quick ## Build, then serve three members and two fanouts on localhost with data in cluster.tailwater.
	@"$(TARGET)/quick/tailwater" dev --data-dir cluster.tailwater

docs: ## The manual as a site with a sidebar and a search, in target/manual. Installs mdBook.
	@scripts/tool.sh mdbook
	@scripts/docs.py '$(TARGET)/manual'

dist: prepare-release ## The files of a release, for amd64 and arm64, in target/dist; ARCHITECTURES=amd64 for one of them (needs Debian). PGO=0: built sooner, but needs more CPU.
	@scripts/dist.sh $(ARCHITECTURES)

# Only the system tests and those of crates/snapshot compare with etcd, which needs Go.
TEST_NEEDS = $(if $(filter tests snapshot,$(or $(CRATE),$(if $(ONLY),tests))),prepare-rust-tests,prepare-quick-tests)

test: $(TEST_NEEDS) ## The quick tests. CRATE=fanout: all tests of one crate; ONLY=cluster::faults: system tests by name.
	@$(ROCKSDB) scripts/test.sh $(if $(CRATE)$(ONLY),some,quick)

test-all: prepare-tests ## Every suite, short form: also faults, comparisons with etcd, other clients, deploy, the browser, Kubernetes, upgrades.
	@$(ROCKSDB) scripts/test.sh quick rest

test-rest: prepare-tests ## Only what test-all adds to test.
	@$(ROCKSDB) scripts/test.sh rest

test-deploy: quick prepare-tests ## What is in deploy/: chart, manifests, rules, dashboards and image, rendered, read and started.
	TAILWATER_BIN="$${TAILWATER_BIN:-$(TARGET)/debug/tailwater}" TARGET_DIR="$(TARGET)" tests/deploy/run.sh

test-cuts: quick prepare-tests ## Cut links between nodes, and what clients then see; needs root or user namespaces. FULL=1: the long form; ONLY=EachCut/gateway: some rows.
	@TAILWATER_BIN="$${TAILWATER_BIN:-$(TARGET)/debug/tailwater}" TARGET_DIR="$(TARGET)" tests/cuts/run.sh '$(ONLY)'

test-machines: quick ## The manual's steps for machines, on Debian 12 and 13 with systemd; needs root. SUITES=trixie: one of them; ONLY=Upgrades: some tests.
	@$(ROCKSDB) TAILWATER_BIN="$${TAILWATER_BIN:-$(TARGET)/debug/tailwater}" TARGET_DIR="$(TARGET)" tests/machines/run.sh $(ONLY)

test-chart: quick prepare-tests ## The Helm chart on a real Kubernetes node; needs micromamba, and root or TEST_KUBECONFIG. ONLY=Recovery: some tests.
	@$(ROCKSDB) TAILWATER_BIN="$${TAILWATER_BIN:-$(TARGET)/debug/tailwater}" TARGET_DIR="$(TARGET)" tests/chart/run.sh $(ONLY)

test-kubernetes: build reference ## A real Kubernetes API server on tailwater and on etcd, then the tests of Kubernetes' storage library; FULL=1: 50,000 objects, 20 rounds of faults; OLDER=1: an older minor.
	@TAILWATER_BIN="$(TARGET)/release/tailwater" ETCD_BIN="$(TARGET)/reference/etcd" TARGET_DIR="$(TARGET)" tests/kubernetes/run.sh

test-kubeadm: quick reference ## The guide for moving a kubeadm cluster, on real nodes; needs root and KUBERNETES_DIR (docs/internals/testing.md).
	@TAILWATER_BIN="$${TAILWATER_BIN:-$(TARGET)/debug/tailwater}" ETCD_DIR="$(TARGET)/reference" tests/kubeadm/run.sh $(ONLY)

test-integrations: build prepare-tests ## Programs that expect an etcd, on tailwater: controllers with envtest, kwok, CoreDNS, Patroni.
	TAILWATER_BIN="$(TARGET)/release/tailwater" TARGET_DIR="$(TARGET)" tests/integrations/run.sh

acceptance: prepare-tests ## Every suite with the full counts and fresh seeds; hours.
	@$(ROCKSDB) ACCEPTANCE=1 scripts/test.sh

lint: prepare-lint ## Formatting, lints, documentation and the rules for dependencies, warnings denied.
	@$(ROCKSDB) scripts/lint.sh

sim: prepare ## Simulated clusters: SEED=7 replays one with a trace, SEEDS=1..1000 runs a range, MIRROR=1, CELLS=1, CELLS=accidents, CELLS=moves, ARCHIVE=1, ARCHIVE=accidents, SPACE=1, TENANT=1 or FAILOVER=1 picks another world.
	$(ROCKSDB) cargo run -q $(if $(DEBUG),,--release) -p tailwater-sim -- $(or $(SEED),$(SEEDS),1..101) $(if $(OPERATIONS),--operations $(OPERATIONS)) \
	  $(if $(MIRROR),--mirror) $(if $(CELLS),--cells$(addprefix -,$(filter accidents moves,$(CELLS)))) $(if $(ARCHIVE),--archive$(if $(filter accidents,$(ARCHIVE)),-accidents)) $(if $(SPACE),--space) $(if $(TENANT),--tenant) $(if $(FAILOVER),--failover) $(if $(BUG),--bug $(BUG)) $(if $(SEED),--trace)

fuzz: prepare ## Every decoder under libFuzzer: SECONDS=60 for each of them, TARGETS='json rows' for some.
	@scripts/fuzz.sh $(or $(SECONDS),60) $(TARGETS)

reference: prepare-rust-tests ## The real etcd and etcdctl that the tests compare with, and their Go helpers.
	@scripts/test/reference.sh "$(TARGET)/reference"

bench-reference: prepare-rust-tests ## The newer etcd that the benchmarks compare with.
	@tests/install/etcd/build.sh "$(TARGET)/bench-reference" bench

bench: build bench-reference ## Rows with targets beside a real etcd (server on CPU 0, load on CPU 1), tables and plots in target/bench; bench-quick takes a few minutes; bench-long has the rows that take minutes each.
	$(MAKE) bench-full

# The rows on recovery and on commands look for etcd's tools beside the server.
bench-tools: bench-reference
	@tests/install/etcd/build.sh "$(TARGET)/reference"
	@ln -sf ../reference/etcdctl ../reference/etcdutl "$(TARGET)/bench-reference/"

bench-long: bench-tools

bench-quick bench-full bench-long: bench-%: build bench-reference
	$(RELEASE_ROCKSDB) cargo build --release -p tailwater-bench
	"$(TARGET)/release/tailwater-bench" suite --size $* --pin --tailwater "$(TARGET)/release/tailwater" --etcd "$(TARGET)/bench-reference/etcd" \
	  --out "$(TARGET)/bench" --commit "commit $$(git rev-parse --short=12 HEAD)" $(if $(ONLY),--only $(ONLY)) $(if $(ROUNDS),--rounds $(ROUNDS)) \
	  $(if $(ROWS),--rows $(ROWS)) $(if $(BEFORE),--before "$(BEFORE)") $(if $(LARGE_GIB),--large-gib $(LARGE_GIB)) \
	  $(if $(HISTORY),--history "$(HISTORY)")

bench-tier: build bench-reference ## What watchers, stalled clients, lists and fanouts cost and take, beside a real etcd; over an hour.
	$(RELEASE_ROCKSDB) cargo build --release -p tailwater-bench
	for experiment in 'shapes $(if $(HISTORY),--history=$(HISTORY))' 'scale-out --fanouts=4' deliveries crowd isolation bound memory 'lists $(if $(HISTORY),--history=$(HISTORY))' topology mirror cells; do echo "## $$experiment"; \
	  "$(TARGET)/release/tailwater-bench" $$experiment --tailwater "$(TARGET)/release/tailwater" --etcd "$(TARGET)/bench-reference/etcd" --pin; done

bench-features: build bench-tools ## The CPU time of a call of each feature, beside a real etcd. ROWS=range/,watch/put: some rows; SIZES=200,20000; ROUNDS=3.
	$(RELEASE_ROCKSDB) cargo build --release -p tailwater-bench
	"$(TARGET)/release/tailwater-bench" features --pin --tailwater "$(TARGET)/release/tailwater" --etcd "$(TARGET)/bench-reference/etcd" \
	  $(if $(ROWS),--rows "$(ROWS)") $(if $(SIZES),--sizes $(SIZES)) $(if $(ROUNDS),--rounds $(ROUNDS))

bench-scale-out: build bench-reference ## What up to eight fanouts serve, beside etcd's proxies; plots in target/bench. Needs a writable cgroup, and about 15 minutes.
	$(RELEASE_ROCKSDB) cargo build --release -p tailwater-bench
	"$(TARGET)/release/tailwater-bench" scale-out --rows=capacity --fanouts=8 --pin --out "$(TARGET)/bench" \
	  --tailwater "$(TARGET)/release/tailwater" --etcd "$(TARGET)/bench-reference/etcd"

CONTROL_PLANE = TAILWATER_BIN="$(TARGET)/release/tailwater" ETCD_BIN="$(TARGET)/bench-reference/etcd" TARGET_DIR="$(TARGET)" tests/kubernetes/workload/run.sh

bench-control-plane: build bench-reference ## What a real Kubernetes control plane costs, beside etcd; needs KUBERNETES_DIR (tests/kubernetes/workload/README.md).
	@$(CONTROL_PLANE) $(FLAGS)

bench-history: build bench-reference ## Record that control plane in target/history.bin, for HISTORY= of the other bench targets.
	@RECORD="$(or $(HISTORY),$(TARGET)/history.bin)" $(CONTROL_PLANE) $(FLAGS)
