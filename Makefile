# Each target installs or checks its prerequisites, so `make demo` and `make test` work from a clean clone on Debian 12
# or 13 with Rust. For a user other than root, the targets use sudo where the kernel requires privileges (namespaces, AF_XDP),
# but never to compile.

SHELL := /bin/bash
# Prerequisites run in their listed order. Cargo and the tests use all CPUs by themselves.
.NOTPARALLEL:
CARGO ?= cargo
SUDO := $(shell [ "$$(id -u)" = 0 ] || echo sudo)
# Test programs need root; compiling them does not.
RUN_TESTS := CARGO_TARGET_$(shell uname -m | tr a-z A-Z)_UNKNOWN_LINUX_GNU_RUNNER=cluster-tests/run-test.sh

BUILD_PACKAGES := clang llvm libbpf-dev libelf-dev zlib1g-dev pkg-config gcc g++ make protobuf-compiler
DEMO_PACKAGES := iproute2 iputils-ping nftables ethtool procps mount
PYTHON_PACKAGES := python3 python3-venv
LAB_PACKAGES := $(DEMO_PACKAGES) $(PYTHON_PACKAGES) iperf3 tcpdump curl openssl e2fsprogs wireguard-go wireguard-tools \
  zbar-tools libfaketime iptables ipset busybox dnsmasq-base conntrack jq xz-utils
BENCH_PACKAGES := etcd-server conntrackd keepalived openvswitch-switch tayga
PACKAGES := $(LAB_PACKAGES)
INSTALL := cluster-tests/setup-packages.sh

# Always select the whole workspace and filter by target. A different package selection would enable different features
# of the dependencies and recompile them.
WORKSPACE := --locked --workspace --target-dir target
BUILD := $(CARGO) build $(WORKSPACE) --bin tidegate --bin tidegate-lab
ROOTLESS_TEST := $(CARGO) test $(WORKSPACE) --features tidegate-test-macros/tools
CARGO_TESTS := $(CARGO) test $(WORKSPACE) --features tidegate-test-macros/root
TEST := $(RUN_TESTS) $(CARGO_TESTS)
# Fails if a test filter of the given make targets selects no test.
CHECK_SELECTION := .ci/test-selection.py
ROOTLESS_TESTS := --lib --bins --test cli --test net --test tunnel --test third_party_clients --test aioquic --test interface
KERNEL_TESTS := --test mirror --test program --test fastpath --test interface_types --test veth --test virtual_addresses
# Jumbo frames need Linux 6.6, which is newer than the kernel of Debian 12.
KERNEL_IS_OLD := $(shell printf '6.6\n%s\n' "$$(uname -r)" | sort -CV || echo yes)
SKIP_JUMBO := $(if $(KERNEL_IS_OLD),--skip jumbo::)
# Most tests wait for timers, so more threads than CPUs finish sooner.
WAITING_TEST_THREADS := 8
# Large labs wait for each other: see cluster-tests/tests/common/admission.rs.
LAB_THREADS ?= 8
# The targets select tests by module: see docs/internals/testing.md#where-a-test-belongs.
PARALLEL_LAB_TEST = $(TEST) --test lab -- --test-threads=$(LAB_THREADS) $(SKIP_JUMBO)
SERIAL_LAB_TEST = $(TEST) --test serial $(1) -- --test-threads=1
export TEST_TIMES := $(CURDIR)/target/test-times
export TEST_REPEATS := $(CURDIR)/target/test-repeats
LIST_REPEATS := cat "$(TEST_REPEATS)" 2>/dev/null || echo "no test was repeated"

# Build helper tools without optimisation, because they only run for a few seconds.
QUICKLY_BUILT := CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_PROFILE_RELEASE_LTO=off \
  CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 CARGO_PROFILE_RELEASE_DEBUG=0

PROMTOOL ?= $(or $(shell command -v promtool),target/promtool)

.PHONY: help setup setup-rust setup-python setup-build quick-build build deb advisories test-deb alerts demo check snapshots \
  test test-build test-unit test-features test-rest test-lab test-lab-rest test-injected-bugs test-release test-all \
  test-browser upgrade-test compose compose-down compose-test sim drill drill-controls chaos soak vm-test vm-smoke-test arm-test bench bench-instructions lint rustdoc \
  lint-quick fuzz clean test-crates test-kernel test-tc test-slow test-summary check-machine-demo check-machine-test \
  clear-test-times test-programs test-parallel-rest test-serial-rest
.DEFAULT_GOAL := help

##@ Everyday

demo: check-machine-demo quick-build ## demonstrate policy, failover and aggressive ageing on real traffic
	@$(INSTALL) $(DEMO_PACKAGES)
	$(SUDO) target/debug/tidegate-lab demo

build: setup-rust ## build both binaries in target/release
	$(BUILD) --release

check: setup-rust setup-python ## run the quick checks: formatting, Clippy and all tests that do not need root
	$(CARGO) fmt --all --check
	RUSTC_WORKSPACE_WRAPPER="$(CURDIR)/.ci/clippy-as-rustc" $(ROOTLESS_TEST) --quiet $(ROOTLESS_TESTS) --test injected_bugs -- --test-threads=$(WAITING_TEST_THREADS)

# cluster-tests/run-test.sh counts the test programs in this file to report progress.
test-crates test-features: export TEST_PROGRESS = $(if $(filter test,$(MAKECMDGOALS)),$(CURDIR)/target/test-progress)
test: check-machine-test clear-test-times test-build test-crates test-features ## run the unit tests, the simulations, and real traffic for each feature
	@$(LIST_REPEATS)
	@echo "all tests passed; \`make test-rest\` runs the longer tests"

lint: lint-quick rustdoc ## check formatting, documentation references, dependencies, scripts, module cycles and Clippy warnings
	$(CARGO) clippy --locked --workspace --all-targets -- -D warnings

compose: ## start a cluster with test traffic in containers (needs Docker with Compose)
	deploy/compose/up.sh

##@ More tests

test-rest: check-machine-test test-kernel test-lab-rest test-tc test-injected-bugs ## run the required tests that `make test` omits
	$(CHECK_SELECTION)
	@$(LIST_REPEATS)
	@echo "all remaining tests passed"

test-unit: test-crates test-kernel ## run the tests of the pure crates and the daemon

test-lab: test-features test-lab-rest test-slow ## run all lab tests, which send real traffic through network namespaces

test-slow: setup quick-build ## run the tests that take too long for every change
	$(SERIAL_LAB_TEST) slow::
	@$(LIST_REPEATS)

test-tc: export TIDEGATE_TC := 1
test-tc: setup-build quick-build ## repeat the model tests of the fast path and the main lab tests in TC mode
	$(TEST) --test fastpath
	$(PARALLEL_LAB_TEST) both_hooks::

test-injected-bugs: setup-build ## check that the simulations detect every injected bug
	$(TEST) --test injected_bugs

# The test programs stay in the quick build, with its assertions, and start these binaries.
test-release soak: export TIDEGATE_BIN := $(CURDIR)/target/release/tidegate
test-release soak: export TIDEGATE_LAB_BIN := $(CURDIR)/target/release/tidegate-lab
test-release: check-machine-test build test test-rest test-slow ## run `make test`, `make test-rest` and `make test-slow` on the release build
	$(TEST) --test lab -- --ignored release_build::

test-all: test test-rest test-slow ## run `make test`, `make test-rest`, `make test-slow` and the tests of the lab itself
	$(TEST) --test lab --test serial -- --test-threads=1 lab_itself::

test-summary: ## list the times of the phases, modules and slowest tests, and every repeat, of the last `make test` or CI run
	@cluster-tests/test-summary.sh
	@$(LIST_REPEATS)

test-browser: PACKAGES += chromium
test-browser: setup-build ## test the HTML drill report in Chromium
	$(TEST) --test report_in_a_browser -- --ignored

SUITE ?= bookworm
test-deb: VERSION = $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
test-deb: PACKAGES += debootstrap systemd-container
test-deb: setup-build deb ## install, run, remove and purge the package in a systemd container of SUITE=bookworm (Debian 12) or trixie (Debian 13)
	$(SUDO) cluster-tests/package/test.sh target/debian/tidegate_$(VERSION)-*.deb $(SUITE)

OLDER_RELEASES = TIDEGATE_PREVIOUS="$(abspath $(TIDEGATE_PREVIOUS))" TIDEGATE_SKIPPED="$(abspath $(TIDEGATE_SKIPPED))"
upgrade-test: setup-build quick-build ## test a mixed-version cluster; set TIDEGATE_PREVIOUS to a binary of the previous release, and optionally TIDEGATE_SKIPPED to the one before
	@[ -x "$(TIDEGATE_PREVIOUS)" ] || { echo "nothing was tested: set TIDEGATE_PREVIOUS to a tidegate binary of the release before" >&2; exit 1; }
	$(CHECK_SELECTION) $@
	$(OLDER_RELEASES) $(TEST) --test lab -- --ignored two_releases::
	@[ -n "$(TIDEGATE_SKIPPED)" ] || echo "a skipped release was not tested, because TIDEGATE_SKIPPED is not set"
	[ -z "$(TIDEGATE_SKIPPED)" ] || $(OLDER_RELEASES) $(TEST) --test lab -- --ignored skipped_release::

compose-test: quick-build ## start the Compose cluster, and run its tour from the manual
	deploy/compose/test.sh

alerts: $(PROMTOOL) ## check and test the Prometheus alert rules
	$(PROMTOOL) check rules deploy/prometheus/alerts.yml
	$(PROMTOOL) test rules deploy/prometheus/alerts_test.yml

##@ Simulations, faults and benchmarks

SEEDS ?= 200
sim: quick-build ## run the cluster, session and redundancy group simulations with SEEDS=n seeds each
	target/debug/tidegate-lab sim --seeds $(SEEDS)
	target/debug/tidegate-lab sim --sessions --seeds $(SEEDS)
	target/debug/tidegate-lab sim --groups --seeds $(SEEDS)
	TIDEGATE_SITE_SEEDS=2000 $(CARGO) test $(WORKSPACE) --lib -- generated_sites

drill: setup build ## run every drill with traffic, on ECMP nodes and then on a pair, and write target/drill/summary.json
	$(SUDO) target/release/tidegate-lab drill --ecmp
	$(SUDO) target/release/tidegate-lab drill

drill-controls: setup-build build ## run the drills with faults that exceed their guarantees; every drill must fail
	$(SUDO) target/release/tidegate-lab drill --controls

MINUTES ?= 30
chaos: setup build ## inject random faults into a pair with all features, three ECMP nodes, and pairs with `balance` and `virtual_mac`, for MINUTES=n each
	$(SUDO) target/release/tidegate-lab chaos --soak --minutes $(MINUTES)
	$(SUDO) target/release/tidegate-lab chaos --soak --minutes $(MINUTES) --ecmp bird
	$(SUDO) target/release/tidegate-lab chaos --balance --minutes $(MINUTES)
	$(SUDO) target/release/tidegate-lab chaos --virtual-mac --minutes $(MINUTES)

soak: export TIDEGATE_LONG := 1
soak: export TIDEGATE_IMPORT_SEEDS := 200
soak: LAB_THREADS := 1
soak: PACKAGES += chromium
soak: build test-all test-browser ## run the long version of every test on the release build, then chaos tests (several hours)
	$(TEST) --lib --test lab -- --test-threads=1 --ignored ::soak::
	$(MAKE) chaos MINUTES=10
	$(SUDO) target/release/tidegate-lab chaos --asymmetric
	$(SUDO) env TIDEGATE_TC=1 target/release/tidegate-lab chaos

vm-test vm-smoke-test bench-instructions: PACKAGES += debootstrap e2fsprogs kmod cpio xz-utils
vm-smoke-test: setup-build build ## run a pair with each hook on the kernels of Debian 12, Debian 13 and the newest backport, under QEMU
	$(SUDO) cluster-tests/vm/test.sh smoke

# A VM provides kernel features that the host may not have. Before Linux 6.3, an interface that has rejected redirected
# frames stays excluded from the XDP fast path, so the test that re-enables such an interface is skipped.
vm-test: PACKAGES += openvpn
vm-test: setup-build build ## run `make vm-smoke-test`, and test NIC drivers, VLANs, bonds, a kernel WireGuard peer, service namespaces and the XDP fast path on Debian's kernels, under QEMU (about an hour)
	$(SUDO) cluster-tests/vm/test.sh
	$(CHECK_SELECTION) $@
	$(subst run-test.sh,"vm/program.sh stock",$(RUN_TESTS)) $(CARGO_TESTS) --test lab -- fastpath:: tc_mode:: --skip linux_6_3::

arm-test: PACKAGES += gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user kmod cpio
arm-test: setup-build ## cross-build for 64-bit ARM, and run unit tests and a pair with 4 and 16 kB pages, under QEMU
	cluster-tests/vm/arm.sh

fuzz: setup-rust ## run every fuzz target, then check that the fuzzers detect the injected bugs
	cluster-tests/fuzz/run.sh 60
	cluster-tests/fuzz/injected-bugs.sh

# The benchmarks also need the programs that Tidegate is compared with.
bench: PACKAGES += $(BENCH_PACKAGES)
bench: setup-build build ## benchmark against comparable software, print a table and write target/bench/report.json; ONLY=NAME selects one
	$(SUDO) target/release/tidegate-lab bench $(addprefix --only ,$(ONLY))

BASELINE ?= cluster-tests/vm/instructions.json
bench-instructions: setup-build build ## count instructions under QEMU, beside a flowtable, and fail if a row is 3% worse than in BASELINE=FILE
	cluster-tests/vm/instructions.py $(BASELINE)

##@ Building and maintenance

setup: setup-build setup-python ## install everything that the build and the tests need
	@cluster-tests/setup-tools.sh

quick-build: setup-rust ## build both binaries in target/debug, for the demo and the tests
	$(BUILD)

test-build: setup-build setup-python ## compile everything that `make test` runs
	@mkdir -p target; began=$$(date +%s); set -o pipefail; \
	$(BUILD) && \
	$(TEST) --no-run $(ROOTLESS_TESTS) --test lab --test serial 2>&1 | tee target/test-build.log && \
	echo "$$began $$(grep -c '^ *Executable ' target/test-build.log)" >target/test-progress
	$(CHECK_SELECTION) test

deb: setup-rust ## build a Debian package in target/debian
	@$(INSTALL) dpkg-dev xz-utils
	$(CARGO) build $(WORKSPACE) --bin tidegate --release
	@$(CARGO) deb --version >/dev/null 2>&1 || $(QUICKLY_BUILT) $(CARGO) install --locked --quiet cargo-deb
	@mkdir -p target/completions
	@for s in bash fish zsh; do target/release/tidegate completions $$s >target/completions/tidegate.$$s || exit; done
	@mkdir -p target/schemas && target/release/tidegate schema api >target/schemas/openapi.json
	@for s in policy node; do target/release/tidegate schema $$s >target/schemas/$$s.schema.json || exit; done
	@rm -rf target/man && target/release/tidegate man-pages target/man && gzip -9n target/man/*.1
	$(CARGO) deb --locked --no-build --strip --compress-system --quiet --package tidegate

snapshots: setup ## regenerate the reference pages, and add new commands, keys, metrics and messages to the interface snapshots
	TIDEGATE_RECORD=1 $(CARGO_TESTS) --lib --test interface -- snapshot

rustdoc: setup-rust ## build the Rust documentation in target/doc, with private items and with warnings denied
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked --workspace --no-deps --document-private-items --keep-going

advisories: setup-rust ## check the dependencies for security advisories (.ci/weekly runs this)
	@$(CARGO) deny --version >/dev/null 2>&1 || $(QUICKLY_BUILT) $(CARGO) install --locked --quiet cargo-deny
	$(CARGO) deny --locked check advisories

compose-down: ## remove the Compose cluster and its volumes
	deploy/compose/down.sh

clean: ## remove the build output
	$(CARGO) clean

help: ## list the targets
	@awk -F ':.*## ' '/^##@/ {print gap substr($$0, 5) ":"; gap = "\n"} /^[a-z-]+:.*## / {printf "  make %-20s %s\n", $$1, $$2}' Makefile

# The remaining targets are steps of those above.

setup-rust:
	@command -v $(CARGO) >/dev/null || { echo "Rust is missing: install it from rustup.rs, then run make again" >&2; exit 1; }
	@$(INSTALL) $(BUILD_PACKAGES)
	@$(CARGO) fetch --locked --quiet

setup-build: setup-rust
	@$(INSTALL) $(PACKAGES)

# $(call install_python,DIRECTORY,REQUIREMENTS) creates a virtual environment, unless it has these requirements already.
install_python = $(INSTALL) $(PYTHON_PACKAGES) && { cmp -s $(2) $(1)/requirements.txt || { echo "installing: $(2)" && \
  python3 -m venv --clear $(1) && $(1)/bin/python3 -m pip install --quiet --requirement $(2) && cp $(2) $(1)/requirements.txt; }; }
setup-python:
	@$(call install_python,target/tools/python,cluster-tests/requirements.txt)

# The argument is the size of the build output in megabytes, with a margin.
check-machine-demo:
	@cluster-tests/check-machine.sh 3000
check-machine-test:
	@cluster-tests/check-machine.sh 8000

GET_PROMETHEUS := apt-get -o APT::Sandbox::User=root -qq download prometheus
# Extract only promtool, because installing Debian's package would start a server.
target/promtool:
	@mkdir -p target/prometheus
	@cd target/prometheus && { $(GET_PROMETHEUS) || { ../../cluster-tests/apt-get.sh update -qq && $(GET_PROMETHEUS); }; } \
	  || { echo "promtool is missing: install it, or set PROMTOOL to its path" >&2; exit 1; }
	@dpkg-deb --fsys-tarfile target/prometheus/prometheus_*.deb | tar -xO ./usr/bin/promtool >target/prometheus/promtool
	@chmod 755 target/prometheus/promtool && mv target/prometheus/promtool $@ && rm -r target/prometheus

clear-test-times:
	@rm -f "$(TEST_TIMES)" "$(TEST_REPEATS)" target/test-phases

test-programs: setup-rust
	$(CARGO_TESTS) --no-run --tests

test-crates: setup-build setup-python
	python3 -B -m doctest cluster-tests/vm/instructions.py
	$(TEST) $(ROOTLESS_TESTS) -- --test-threads=$(WAITING_TEST_THREADS)

# With an arena for each thread, the allocator keeps so much freed memory that a test would take it for a leak.
test-kernel: export MALLOC_ARENA_MAX := 1
test-kernel: setup-build
	$(TEST) $(KERNEL_TESTS) -- $(SKIP_JUMBO)

test-features: setup-build quick-build
	$(if $(KERNEL_IS_OLD),@echo "skipping the jumbo frame tests: they need Linux 6.6 or later")
	$(PARALLEL_LAB_TEST) smoke::
	$(SERIAL_LAB_TEST) smoke::

test-lab-rest: test-parallel-rest test-serial-rest

test-parallel-rest: setup quick-build
	$(PARALLEL_LAB_TEST) --skip smoke:: --skip lab_itself::

test-serial-rest: setup quick-build
	$(call SERIAL_LAB_TEST,--test corrupted_fields) --skip smoke:: --skip slow:: --skip lab_itself::

lint-quick: setup-rust
	@$(INSTALL) shellcheck
	@$(call install_python,target/tools/lint,.ci/requirements.txt)
	$(CARGO) fmt --all --check
	docs/check.py
	.ci/dependencies.py
	.ci/modules.py
	target/tools/lint/bin/python3 .ci/scripts.py
	@find . -name target -prune -o -name Cargo.lock -print | while read -r lock; do \
	  $(CARGO) metadata --locked --format-version 1 --manifest-path "$${lock%lock}toml" >/dev/null || \
	  { echo "$$lock does not resolve; update it with: cargo update --workspace --manifest-path $${lock%lock}toml" >&2; exit 1; }; done
