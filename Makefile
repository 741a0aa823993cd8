# make serve | cluster | setup | check | test | lint | build | deb | dist | test-dist | audit | test-long | stress | sim | yardstick | fuzz.
# What is missing is installed first. CONTRIBUTING.md describes the goals.

CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/haypile
export CARGO_TARGET_DIR ?= $(CURDIR)/target
# Where .ci/rocksdb compiles RocksDB, unless the variable names a folder with a librocksdb.a of the same version.
ROCKSDB := $(or $(ROCKSDB_LIB_DIR),$(CACHE)/rocksdb-$(shell grep -A1 -x 'name = "librocksdb-sys"' Cargo.lock | cut -s -d '"' -f 2 | tail -n 1))
export HAYPILE_PYTHON ?= $(CACHE)/venv/bin/python
export HAYPILE_NODE_MODULES ?= $(CACHE)/node/node_modules
export HAYPILE_REDIS ?= $(CACHE)/redis/bin/redis-server
export HAYPILE_VALKEY ?= $(CACHE)/valkey/bin/valkey-server
export HAYPILE_HELM ?= $(CACHE)/helm/bin/helm
export PATH := $(CACHE)/nodejs/bin:$(PATH):$(HOME)/.cargo/bin

BUILD_PACKAGES := g++ libclang-dev libssl-dev pkg-config
CHECK_PACKAGES := git procps redis-server redis-tools
TEST_PACKAGES := iproute2 openssl patch groff-base redis-server redis-tools nutcracker etcd-server prometheus chromium python3-venv valgrind xz-utils ruby-sidekiq \
	btrfs-progs e2fsprogs procps
DEB_PACKAGES := binutils dpkg-dev
LINT_PACKAGES := shellcheck python3-venv ruby
TEST_PYTHON := redis==8.1.0 celery==5.7.0 django==5.2.20 django-redis==7.0.0 dramatiq==2.2.1 flask==3.1.3 flask-cors==6.0.5 \
	kubernetes-validate==1.37.0 moto==5.2.7 packaging==26.3 rq==3.1.0
LINT_PYTHON := ruff==0.17.8 mypy==2.5.0

# serve, cluster, stress, sim and single tests run the dev build, and with RELEASE=1 that of `make build`.
OPTIMISED := $(CARGO_TARGET_DIR)/release/haypile
PROGRAM := $(if $(RELEASE),$(OPTIMISED),$(CARGO_TARGET_DIR)/debug/haypile)
# Tests name the whole workspace, because other packages would mean other features, and dependencies would be built again.
NEXTEST := .ci/tests cargo nextest run --workspace
# The harness turns on the invariants of servers. The variable also reaches those that scripts start.
TESTING = HAYPILE_KNOBS='' HAYPILE_BIN=$(or $(HAYPILE_BIN),$(1))
# Where the system has no Redis, the first stage takes that of conda-forge, which needs no root.
ANY_REDIS := PATH="$$PATH:$(dir $(HAYPILE_REDIS))"

.PHONY: setup program serve cluster build deb lint library test-programs check test second-stage loom test-long stress sim yardstick fuzz
.PHONY: node-tools lint-tools check-tools test-tools deb-tools

.DEFAULT_GOAL := build

# After this, plain cargo works.
setup:
	@.ci/packages $(BUILD_PACKAGES)
	@.ci/rocksdb $(ROCKSDB)
	@ln -sfn $(abspath $(ROCKSDB)) .cargo/rocksdb
	@.ci/target $(CARGO_TARGET_DIR) $(CACHE)/last-target

build: setup
	@.ci/has-counts
	@RUSTC_WORKSPACE_WRAPPER=$(CURDIR)/.ci/rustc cargo build --release
	@echo $(OPTIMISED)

program: setup $(if $(RELEASE),build)
ifndef RELEASE
	@cargo build
endif

SLOWER = $(if $(RELEASE),true,echo "This is the dev build, which is quick to compile but slow. For real work and measurements: make $@ RELEASE=1")

# Further arguments: make serve ARGS="--port 6379".
serve: program
	@$(SLOWER) >&2
	@exec $(PROGRAM) server $(ARGS)

# A cluster of three nodes on this machine. Further arguments for the nodes: make cluster ARGS="--cluster-consistency majority".
cluster: program
	@$(SLOWER) >&2
	@.ci/packages redis-tools
	@.ci/cluster $(PROGRAM) $(ARGS)

# A Debian package, and one with the debug symbols. Further arguments for cargo-deb: make deb ARGS="--deb-revision 2".
deb: build deb-tools
	@.ci/deb $(OPTIMISED) $(CARGO_TARGET_DIR)/debian $(ARGS)

lint: setup lint-tools
	@cargo fmt --all --check
	@cargo fmt --check --manifest-path tests/loom/Cargo.toml
	@.ci/scripts $(CACHE)/venv/bin
	@cargo clippy --workspace --all-targets -- -D warnings

# All that the tests need, but for the release build.
test-programs: setup test-tools
	@cargo test --workspace --no-run --quiet

# That the library has not grown.
library: setup
	@.ci/library/run

# The first stage of the tests (.config/nextest.toml): the dev build, and no root.
check: setup check-tools
	@$(ANY_REDIS) $(call TESTING,$(CARGO_TARGET_DIR)/debug/haypile) $(NEXTEST) --profile first

# Both stages. Or the tests of either with a word in their name: make test ONLY=blocking. That builds the unit tests of
# every crate. IN builds only the server and one folder of tests/: make test IN=commands ONLY=blocking.
ifeq ($(IN)$(ONLY),)
test: setup test-tools check
	@$(MAKE) --no-print-directory second-stage
else
test: program check-tools
	@$(MAKE) --no-print-directory test-tools || echo "without these, some tests of the second stage cannot run" >&2
	@cargo build --workspace --bin haypile-sim
	@$(ANY_REDIS) $(call TESTING,$(PROGRAM)) $(NEXTEST) $(if $(IN),--test $(IN)) $(ONLY)
endif

# The ignored tests take turns, and so do the slow ones. The server's source chooses the share, so a failure comes again,
# and CI runs what you ran.
SHARES := 32
SHARE ?= $(shell echo $$((0x0$$(git rev-parse HEAD:src 2>/dev/null | cut -c 1-6) % $(SHARES) + 1)))
# The tests of .config/slow-tests for which a condition on their line number holds.
SLOW = test(/^($(shell awk '!/^[^a-z]/ && $(1)' .config/slow-tests | paste -sd '|'))$$/)

# So do most tests of the second stage that crash nodes or run several. With TURNS=1 all of them run.
TURNS := 3
IN_TURNS = (binary(/^(cluster|durability|migration|replication)$$/) - test(/^(releases|upgrade)::/) - $(call SLOW,1))
SECOND = $(call TESTING,$(OPTIMISED)) $(NEXTEST) --profile first --ignore-default-filter

# All other tests, against the release build.
second-stage: build test-tools loom
	@echo "share $(SHARE) of $(SHARES) of the long tests" >&2
	@$(call TESTING,$(OPTIMISED)) $(NEXTEST) --profile share --run-ignored only --partition hash:$(SHARE)/$(SHARES) --no-tests warn
	@$(SECOND) -E '$(IN_TURNS) - default()' --partition hash:$$(($(SHARE) % $(TURNS) + 1))/$(TURNS)
	@$(SECOND) -E 'not default() - $(IN_TURNS) - $(call SLOW,NR % 8 != $(SHARE) % 8)'

# The models of the atomics that threads share. They are a package of their own.
loom:
	@cargo run --quiet --locked --release --manifest-path tests/loom/Cargo.toml

# The tests that take minutes each, and those that look at connections and disk reads, with epoll instead of io_uring.
test-long: build test-tools deb-tools
	@.ci/packages systemd
	@$(call TESTING,$(OPTIMISED)) $(NEXTEST) -E '$(IN_TURNS) | $(call SLOW,1)'
	@HAYPILE_SIMULATED=yes $(call TESTING,$(OPTIMISED)) $(NEXTEST) --profile long --run-ignored only
	@HAYPILE_IO_BACKEND=epoll $(call TESTING,$(OPTIMISED)) $(NEXTEST) \
		-E 'kind(test) & test(/^(clients|cold_reads|idle|connection_moves|pipelines|pubsub|replication|tls)::/)'

# Random commands and faults, in real time or in the simulator: make sim SEED=7 SECONDS=3600, or make sim CASE=FILE.
# See docs/testing.md.
stress sim: program check-tools
	@cargo build --workspace --bin haypile-sim
	@HAYPILE_SIMULATED=$(filter sim,$@) HAYPILE_SEED=$(SEED) HAYPILE_SECONDS=$(SECONDS) HAYPILE_CASE=$(CASE) HAYPILE_SETUP=$(SETUP) \
		$(call TESTING,$(PROGRAM)) cargo test --workspace --test stress -- --ignored --nocapture fresh_seeds

# How soon the simulator finds past faults that are put back.
yardstick: setup check-tools
	@.ci/packages patch
	@HAYPILE_SEED=$(SEED) HAYPILE_SECONDS=$(SECONDS) HAYPILE_SETUP=$(SETUP) tests/stress/yardstick/run

# A million inputs for everything that reads bytes of others.
fuzz: setup
	@tests/fuzz/run

.PHONY: dist test-dist audit dist-tools rust-tools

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

dist-tools:
	@.ci/packages jq mmdebstrap python3 umoci
	@.ci/conda $(CACHE)/helm kubernetes-helm=4.2

# What rustup's minimal profile lacks.
rust-tools:
	@rustup component add clippy rustfmt

# Debian's Node.js is too old.
node-tools:
	@node -e 'process.exit(Number(parseInt(process.versions.node) < 26))' 2>/dev/null || .ci/conda $(CACHE)/nodejs nodejs=26

lint-tools: node-tools
	@.ci/packages $(LINT_PACKAGES)
	@.ci/python $(CACHE)/venv $(TEST_PYTHON) $(LINT_PYTHON)

deb-tools:
	@.ci/packages $(DEB_PACKAGES)
	@command -v cargo-deb >/dev/null || env -u CARGO_TARGET_DIR cargo install cargo-deb --locked --quiet

check-tools:
	@command -v cargo-nextest >/dev/null || env -u CARGO_TARGET_DIR cargo install cargo-nextest --locked --quiet
	@.ci/conda $(CACHE)/redis redis-server=8.8
	@.ci/conda $(CACHE)/valkey valkey-server=9.1
	@$(ANY_REDIS) .ci/packages $(CHECK_PACKAGES)

test-tools: check-tools node-tools
	@.ci/packages $(TEST_PACKAGES)
	@.ci/python $(CACHE)/venv $(TEST_PYTHON)
	@.ci/node $(CACHE)/node tests/clients/package.json
	@.ci/conda $(CACHE)/helm kubernetes-helm=4.2
