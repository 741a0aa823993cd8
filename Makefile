# make serve | cluster | build | deb | dist | test-dist | audit | lint | check | test | loom | test-long | stress | sim | yardstick | fuzz. What is missing is installed first.

CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/haypile
# One target directory for all checkouts: RocksDB takes minutes to build, and there is one profile.
export CARGO_TARGET_DIR ?= $(CACHE)/target
# Where .ci/rocksdb compiles RocksDB, unless the variable names a folder with a library of the same version.
ifndef ROCKSDB_LIB_DIR
export ROCKSDB_LIB_DIR := $(CACHE)/rocksdb-$(shell grep -A1 -x 'name = "librocksdb-sys"' Cargo.lock | cut -s -d '"' -f 2 | tail -n 1)
export ROCKSDB_STATIC := 1
endif
export HAYPILE_PYTHON ?= $(CACHE)/venv/bin/python
export HAYPILE_NODE_MODULES ?= $(CACHE)/node/node_modules
export HAYPILE_REDIS ?= $(CACHE)/redis/bin/redis-server
export HAYPILE_VALKEY ?= $(CACHE)/valkey/bin/valkey-server
export HAYPILE_HELM ?= $(CACHE)/helm/bin/helm
export PATH := $(PATH):$(HOME)/.cargo/bin

BUILD_PACKAGES := g++ libclang-dev libssl-dev pkg-config
TEST_PACKAGES := iproute2 openssl patch groff-base redis-server redis-tools nutcracker etcd-server prometheus chromium python3-venv valgrind xz-utils nodejs npm ruby-sidekiq \
	btrfs-progs e2fsprogs procps
DEB_PACKAGES := binutils dpkg-dev
LINT_PACKAGES := shellcheck python3-venv nodejs ruby
TEST_PYTHON := redis==8.1.0 celery==5.7.0 django==5.2.20 django-redis==7.0.0 dramatiq==2.2.1 flask==3.1.3 flask-cors==6.0.5 \
	kubernetes-validate==1.37.0 moto==5.2.7 packaging==26.3 rq==3.1.0
LINT_PYTHON := ruff==0.17.8 mypy==2.5.0
NEXTEST := cargo nextest run --cargo-profile release --workspace

.PHONY: serve cluster build deb lint check test loom test-long stress sim yardstick fuzz build-tools lint-tools test-tools deb-tools

build: build-tools
	@cargo build --release
	@echo $(CARGO_TARGET_DIR)/release/haypile

# Further arguments: make serve ARGS="--port 6379".
serve: build-tools
	@cargo run --release -- server $(ARGS)

# A cluster of three nodes on this machine. Further arguments for the nodes: make cluster ARGS="--cluster-consistency majority".
cluster: build
	@.ci/packages redis-tools
	@.ci/cluster $(CARGO_TARGET_DIR)/release/haypile $(ARGS)

# A Debian package, and one with the debug symbols. Further arguments for cargo-deb: make deb ARGS="--deb-revision 2".
deb: build deb-tools
	@.ci/deb $(CARGO_TARGET_DIR)/release/haypile $(CARGO_TARGET_DIR)/debian $(ARGS)

lint: build-tools lint-tools
	@cargo fmt --all --check
	@cargo fmt --check --manifest-path tests/loom/Cargo.toml
	@.ci/scripts $(CACHE)/venv/bin
	@cargo clippy --release --workspace --all-targets -- -D warnings

# Lint and the tests that matter most (.config/nextest.toml), with the servers' invariants on.
check: lint test-tools
	@HAYPILE_KNOBS='' .ci/tests $(NEXTEST) --profile check

# All tests, or those with a word in their name: make test ONLY=blocking. That builds the unit tests of every crate.
# IN builds only the server and one folder of tests/: make test IN=commands ONLY=blocking. Every run names the whole
# workspace, because other packages would mean other features, and dependencies would be built again.
test: build-tools test-tools
ifdef IN
	@cargo build --release --workspace --bin haypile --bin haypile-sim --test $(IN)
else ifndef ONLY
	@$(MAKE) --no-print-directory loom
endif
	@.ci/tests $(NEXTEST) $(if $(IN),--test $(IN)) $(ONLY)

# The models of the atomics that threads share. They are a package of their own, and part of `make test`.
loom: build-tools
	@cargo run --quiet --locked --release --manifest-path tests/loom/Cargo.toml

# The tests that take minutes each; those that look at connections and disk reads, with epoll instead of io_uring; and
# those of clusters, replication and durability, with the servers' invariants on.
test-long: build-tools test-tools deb-tools
	@.ci/packages systemd
	@HAYPILE_SIMULATED=yes .ci/tests $(NEXTEST) --profile long --run-ignored only \
		-E 'kind(test) - test(=yardstick::past_faults) - test(=run::inside_the_simulator) - test(=formats::record_the_real_servers)'
	@HAYPILE_IO_BACKEND=epoll .ci/tests $(NEXTEST) -E 'kind(test) & test(/^(clients|cold_reads|idle|connection_moves|pipelines|pubsub|replication|tls)::/)'
	@HAYPILE_KNOBS='' .ci/tests $(NEXTEST) -E 'binary(cluster) | binary(replication) | binary(durability)'

# Random commands and faults, in real time or in the simulator: make sim SEED=7 SECONDS=3600, or make sim CASE=FILE.
# See docs/testing.md.
stress sim: build-tools test-tools
	@cargo build --release --workspace --bin haypile --bin haypile-sim
	@HAYPILE_SIMULATED=$(filter sim,$@) HAYPILE_SEED=$(SEED) HAYPILE_SECONDS=$(SECONDS) HAYPILE_CASE=$(CASE) HAYPILE_SETUP=$(SETUP) \
		cargo test --release --workspace --test stress -- --ignored --nocapture fresh_seeds

# How soon the simulator finds past faults that are put back.
yardstick: build-tools test-tools
	@HAYPILE_SEED=$(SEED) HAYPILE_SECONDS=$(SECONDS) tests/stress/yardstick/run

# A million inputs for everything that reads bytes of others.
fuzz: build-tools
	@tests/fuzz/run

.PHONY: dist test-dist audit branch-counts dist-tools rust-tools

# The files of a release: see tuning/packages.md.
dist: build deb-tools dist-tools
	@.ci/dist $(HAYPILE_HELM)

# Runs what `make dist` has left, as root, in these releases of Debian.
SUITES := bullseye bookworm trixie
test-dist:
	@.ci/packages binutils dnsmasq-base iproute2 jq mmdebstrap openssl redis-tools skopeo umoci
	@.ci/test-dist $(CARGO_TARGET_DIR)/dist $(CACHE)/roots $(SUITES)

# Licences, advisories, sources and duplicates of the dependencies (deny.toml), and the workflows.
audit:
	@.ci/packages shellcheck
	@.ci/conda $(CACHE)/deny cargo-deny=0.19
	@.ci/conda $(CACHE)/actionlint actionlint=1.7
	@PATH="$(CACHE)/actionlint/bin:$$PATH" actionlint
	@PATH="$(CACHE)/deny/bin:$$PATH" cargo-deny --locked --workspace check $(ARGS)

build serve: branch-counts
branch-counts:
	@.ci/has-counts

dist-tools:
	@.ci/packages jq mmdebstrap python3 umoci
	@.ci/conda $(CACHE)/helm kubernetes-helm=4.2

# What rustup's minimal profile lacks.
rust-tools:
	@rustup component add clippy rustfmt

build-tools:
	@.ci/packages $(BUILD_PACKAGES)
	@.ci/rocksdb $(ROCKSDB_LIB_DIR)
	@.ci/checkout $(CARGO_TARGET_DIR)

lint-tools:
	@.ci/packages $(LINT_PACKAGES)
	@.ci/python $(CACHE)/venv $(TEST_PYTHON) $(LINT_PYTHON)

deb-tools:
	@.ci/packages $(DEB_PACKAGES)
	@command -v cargo-deb >/dev/null || env -u CARGO_TARGET_DIR cargo install cargo-deb --locked --quiet

test-tools:
	@.ci/packages $(TEST_PACKAGES)
	@command -v cargo-nextest >/dev/null || env -u CARGO_TARGET_DIR cargo install cargo-nextest --locked --quiet
	@.ci/python $(CACHE)/venv $(TEST_PYTHON)
	@.ci/node $(CACHE)/node tests/clients/package.json
	@.ci/conda $(CACHE)/redis redis-server=8.8
	@.ci/conda $(CACHE)/valkey valkey-server=9.1
	@.ci/conda $(CACHE)/helm kubernetes-helm=4.2
