# Each target installs or checks its prerequisites, so `make demo` and `make test` work from a clean clone on Debian 12
# with Rust. For a user other than root, the targets use sudo where the kernel requires privileges (namespaces, AF_XDP),
# but never to compile.

SHELL := /bin/bash
CARGO ?= cargo
SUDO := $(shell [ "$$(id -u)" = 0 ] || echo sudo)
# Test programs need root; compiling them does not.
RUN_TESTS := CARGO_TARGET_$(shell uname -m | tr a-z A-Z)_UNKNOWN_LINUX_GNU_RUNNER=cluster-tests/run-test.sh

BUILD_PACKAGES := clang llvm libbpf-dev libelf-dev zlib1g-dev pkg-config gcc g++ make protobuf-compiler
LAB_PACKAGES := iproute2 iputils-ping nftables ethtool iperf3 tcpdump curl openssl procps mount e2fsprogs python3 python3-venv \
  wireguard-go wireguard-tools zbar-tools libfaketime iptables ipset busybox dnsmasq-base
BENCH_PACKAGES := etcd-server conntrack conntrackd keepalived openvpn openvswitch-switch
PACKAGES := $(BUILD_PACKAGES) $(LAB_PACKAGES)

# Always select the whole workspace and filter by target. A different package selection would enable different features
# of the dependencies and recompile them.
BUILD := $(CARGO) build --locked --workspace
CLIPPY_AS_COMPILER := RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__
CARGO_TESTS := $(CARGO) tests --locked --features tidegate-cluster-tests/root
TEST := $(RUN_TESTS) $(LINTS) $(CARGO_TESTS)
# Fails if a test filter of the given make targets selects no test.
CHECK_SELECTION := $(LINTS) .ci/test-selection.py
ROOTLESS_TESTS := --lib --bins --test cli --test net --test tunnel --test third_party_clients --test aioquic --test interface
KERNEL_TESTS := --test mirror --test program --test fastpath --test interface_types --test veth --test virtual_addresses
LAB_TESTS := --test lab --test serial --test corrupted_fields
# These tests check the lab itself, so a failure does not indicate a bug in the product.
LAB_ITSELF := lab_itself:: lab_chaos:: lab_routing::
LAB_ITSELF_SERIAL := bench_connections:: bench_frames:: raw_endpoints::
# Jumbo frames need Linux 6.6, which is newer than the kernel of Debian 12.
KERNEL_IS_OLD := $(shell printf '6.6\n%s\n' "$$(uname -r)" | sort -CV || echo yes)
SKIP_JUMBO_UNIT := $(if $(KERNEL_IS_OLD),-- --skip mtu_above_buffer_size_is_served)
SKIP_JUMBO_LAB := $(if $(KERNEL_IS_OLD),--skip jumbo:: --skip mtu_changes_are_followed)

# Build helper tools without optimisation, because they only run for a few seconds.
QUICKLY_BUILT := CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_PROFILE_RELEASE_LTO=off \
  CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 CARGO_PROFILE_RELEASE_DEBUG=0

PROMTOOL ?= $(or $(shell command -v promtool),target/promtool)

.PHONY: help setup setup-build check snapshots test-browser vm-test build deb test-deb advisories alerts demo test test-all test-build test-unit test-lab test-injected-bugs compose compose-down compose-test upgrade-test sim drill drill-controls soak bench lint lint-quick rustdoc fuzz clean

help: ## list the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | awk -F ':.*## ' '{printf "make %-20s %s\n", $$1, $$2}'

setup: setup-build ## install everything that the build and `make test` need
	@SUDO="$(SUDO)" cluster-tests/setup-tools.sh

setup-build:
	@command -v $(CARGO) >/dev/null || { echo "Rust is missing: install it from rustup.rs, then run make again" >&2; exit 1; }
	@missing=""; for p in $(PACKAGES); do \
	  [ "$$(dpkg-query -W -f='$${Status}' $$p 2>/dev/null)" = "install ok installed" ] || missing="$$missing $$p"; done; \
	if [ -n "$$missing" ]; then \
	  echo "installing:$$missing"; \
	  if [ -n "$(SUDO)" ] && ! command -v sudo >/dev/null; then \
	    echo "not root and no sudo: as root, run: apt-get install$$missing" >&2; exit 1; fi; \
	  $(SUDO) apt-get update -qq && \
	  $(SUDO) env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $$missing >/dev/null; \
	fi
	@$(CARGO) fetch --locked --quiet

build: setup-build ## build both binaries in target/release
	$(BUILD) --release --bin tidegate --bin tidegate-lab

deb: build ## build a Debian package in target/debian
	@$(CARGO) deb --version >/dev/null 2>&1 || $(QUICKLY_BUILT) $(CARGO) install --locked --quiet cargo-deb
	@mkdir -p target/completions
	@for s in bash fish zsh; do target/release/tidegate completions $$s >target/completions/tidegate.$$s || exit; done
	@mkdir -p target/schemas && target/release/tidegate schema api >target/schemas/openapi.json
	@for s in policy node; do target/release/tidegate schema $$s >target/schemas/$$s.schema.json || exit; done
	@rm -rf target/man && target/release/tidegate man-pages target/man && gzip -9n target/man/*.1
	$(CARGO) deb --locked --no-build --strip --compress-system --quiet --package tidegate

advisories: setup-build ## check the dependencies for security advisories (.ci/weekly runs this)
	@$(CARGO) deny --version >/dev/null 2>&1 || $(QUICKLY_BUILT) $(CARGO) install --locked --quiet cargo-deny
	$(CARGO) deny --locked check advisories

test-deb: PACKAGES += debootstrap systemd-container
test-deb: deb ## install, run, remove and purge the package in a systemd container
	$(SUDO) cluster-tests/package/test.sh target/debian/tidegate_*.deb

alerts: $(PROMTOOL) ## check and test the Prometheus alert rules
	$(PROMTOOL) check rules deploy/prometheus/alerts.yml
	$(PROMTOOL) test rules deploy/prometheus/alerts_test.yml

GET_PROMETHEUS := apt-get -o APT::Sandbox::User=root -qq download prometheus
# Extract only promtool, because installing Debian's package would start a server.
target/promtool:
	@mkdir -p target/prometheus
	@cd target/prometheus && { $(GET_PROMETHEUS) || { $(SUDO) apt-get update -qq && $(GET_PROMETHEUS); }; } \
	  || { echo "promtool is missing: install it, or set PROMTOOL to its path" >&2; exit 1; }
	@dpkg-deb --fsys-tarfile target/prometheus/prometheus_*.deb | tar -xO ./usr/bin/promtool >target/prometheus/promtool
	@chmod 755 target/prometheus/promtool && mv target/prometheus/promtool $@ && rm -r target/prometheus

demo: build ## demonstrate policy, failover and aggressive ageing on real traffic, in under a minute
	$(SUDO) target/release/tidegate-lab demo

# Most of the slow tests wait for timers, so more threads than CPUs finish sooner.
WAITING_TEST_THREADS := 8
check: setup ## run the quick checks: formatting, Clippy and all tests that do not need root
	$(CARGO) fmt --all --check
	$(CLIPPY_AS_COMPILER) $(CARGO) tests --locked --quiet $(ROOTLESS_TESTS) --test injected_bugs -- --test-threads=$(WAITING_TEST_THREADS)

snapshots: setup ## regenerate the reference pages, and add new commands, keys, metrics and messages to the interface snapshots
	TIDEGATE_RECORD=1 $(LINTS) $(CARGO_TESTS) --lib --test interface -- snapshot

# Failed lab tests are rerun, and their first failure is recorded in this file. An empty value disables reruns.
FAILED_FIRST := $(CURDIR)/target/test-failed-first
# cluster-tests/run-test.sh counts the test programs in this file to report progress.
test: export TEST_PROGRESS := $(CURDIR)/target/test-progress
test: test-build test-unit test-lab test-injected-bugs ## run all required tests
	@[ ! -s "$(FAILED_FIRST)" ] || cat "$(FAILED_FIRST)"
	@echo "all tests passed"

test-build: setup ## compile everything that `make test` runs
	@echo "make test takes about 40 minutes on two cores, 16 of them to compile when nothing is compiled yet"
	@mkdir -p target; rm -f $(FAILED_FIRST); began=$$(date +%s); set -o pipefail; \
	$(BUILD) --release --bin tidegate --bin tidegate-lab && \
	$(TEST) --no-run $(ROOTLESS_TESTS) $(KERNEL_TESTS) $(LAB_TESTS) --test injected_bugs 2>&1 | tee target/test-build.log && \
	echo "$$began $$(grep -c '^ *Executable ' target/test-build.log)" >target/test-progress
	$(CHECK_SELECTION)

test-unit: setup ## run the tests of the pure crates and the daemon
	$(TEST) $(ROOTLESS_TESTS) -- --test-threads=$(WAITING_TEST_THREADS)
	$(TEST) $(KERNEL_TESTS) $(SKIP_JUMBO_UNIT)

test-lab: setup build ## run the lab tests, which send real traffic through network namespaces
	$(if $(KERNEL_IS_OLD),@echo "skipping the jumbo frame tests: they need Linux 6.6 or later")
	TEST_AGAIN=$(FAILED_FIRST) $(TEST) --test lab -- --test-threads=5 $(addprefix --skip ,$(LAB_ITSELF)) $(SKIP_JUMBO_LAB)
	TEST_AGAIN=$(FAILED_FIRST) $(TEST) --test serial --test corrupted_fields -- --test-threads=1 $(addprefix --skip ,$(LAB_ITSELF_SERIAL))

test-injected-bugs: setup ## check that the simulations detect every injected bug
	$(TEST) --test injected_bugs

test-all: test ## run `make test` and the tests of the lab itself
	$(TEST) --test lab --test serial -- --test-threads=1 $(LAB_ITSELF) $(LAB_ITSELF_SERIAL)

test-browser: PACKAGES += chromium
test-browser: setup-build ## test the HTML drill report in Chromium
	$(TEST) --test report_in_a_browser -- --ignored report_fits_phone

upgrade-test: build ## test a mixed-version cluster; set TIDEGATE_PREVIOUS to a binary of the previous release
	@[ -x "$(TIDEGATE_PREVIOUS)" ] || { echo "nothing was tested: set TIDEGATE_PREVIOUS to a tidegate binary of the release before" >&2; exit 1; }
	$(CHECK_SELECTION) $@
	TIDEGATE_PREVIOUS="$(abspath $(TIDEGATE_PREVIOUS))" $(TEST) --test lab -- --ignored members_of_two_releases

compose: ## start a cluster with test traffic in containers (needs Docker with Compose)
	deploy/compose/up.sh

compose-down: ## remove the Compose cluster and its volumes
	deploy/compose/down.sh

compose-test: build ## test that a download through the Compose cluster survives a node failure, and run the flood drills
	deploy/compose/test.sh

SEEDS ?= 200
sim: build ## run the cluster, session and redundancy group simulations with SEEDS=n seeds each
	target/release/tidegate-lab sim --seeds $(SEEDS)
	target/release/tidegate-lab sim --sessions --seeds $(SEEDS)
	target/release/tidegate-lab sim --groups --seeds $(SEEDS)
	TIDEGATE_SITE_SEEDS=2000 $(CARGO_TESTS) --lib -- generated_sites

drill: build ## run every drill in a lab with traffic, and write target/drill/summary.json
	$(SUDO) target/release/tidegate-lab drill

drill-controls: build ## run the drills with faults that exceed their guarantees; every drill must fail
	$(SUDO) target/release/tidegate-lab drill --controls

soak: FAILED_FIRST :=
soak: PACKAGES += chromium
soak: test-all test-browser ## run all tests without reruns, then the long tests: bit corruption, repeated policy changes and crashes, disk faults, an hour of tunnel traffic and twenty minutes of chaos testing
	TIDEGATE_LONG=1 $(TEST) --lib -- store::
	$(TEST) --lib -- --ignored random_faults_soak
	$(TEST) --test lab -- --test-threads=1 --ignored cluster_disk:: answers_that_are_faster
	TIDEGATE_LONG=1 $(TEST) --test lab --test serial -- --test-threads=1 cluster_ repl_ ha_pair flaps flood reload tunnel_soak tcp_model lists_follow
	TIDEGATE_IMPORT_SEEDS=200 $(TEST) --test lab -- import_differential::generated
	$(SUDO) target/release/tidegate-lab chaos
	$(SUDO) target/release/tidegate-lab chaos --asymmetric

# A VM provides kernel features that the host may not have. Before Linux 6.3, an interface that has rejected redirected
# frames stays excluded from the XDP fast path, so the test that re-enables such an interface is skipped.
vm-test: PACKAGES += debootstrap e2fsprogs kmod cpio xz-utils openvpn
vm-test: build ## test NIC drivers, VLANs, bonds, a kernel WireGuard peer, service namespaces and the XDP fast path on Debian's kernels, under QEMU from bookworm-backports (about an hour)
	$(SUDO) cluster-tests/vm/test.sh
	$(CHECK_SELECTION) $@
	$(subst run-test.sh,"vm/program.sh stock",$(RUN_TESTS)) $(LINTS) $(CARGO_TESTS) --test lab -- fastpath:: --skip takes_no_frames

# The benchmarks also need the programs that Tidegate is compared with.
bench: PACKAGES += $(BENCH_PACKAGES)
bench: build ## benchmark against comparable software, print a table and write target/bench/report.json
	$(SUDO) target/release/tidegate-lab bench

lint: lint-quick rustdoc ## check formatting, documentation references, dependencies, module cycles and Clippy warnings
	$(CARGO) clippy --locked --workspace --all-targets -- -D warnings

rustdoc: setup-build ## build the Rust documentation in target/doc, with private items and with warnings denied
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked --workspace --no-deps --document-private-items --keep-going

lint-quick: setup-build
	$(CARGO) fmt --all --check
	docs/check.py
	.ci/dependencies.py
	.ci/modules.py

fuzz: setup-build ## run every fuzz target, then check that the fuzzers detect the injected bugs
	cluster-tests/fuzz/run.sh 60
	cluster-tests/fuzz/injected-bugs.sh

clean: ## remove the build output
	$(CARGO) clean
