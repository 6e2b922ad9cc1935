#!/usr/bin/env bash
# The project's own commands: ./x help. Each installs what it needs and is missing (Debian packages as root, cargo tools).
set -euo pipefail
cd "$(dirname "$0")"

export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/globalfs/target}
tools=${GLOBALFS_TOOLS:-${XDG_CACHE_HOME:-$HOME/.cache}/globalfs/tools}
dev_binary=$CARGO_TARGET_DIR/debug/globalfs
release_binary=$CARGO_TARGET_DIR/release/globalfs
# Otherwise each change of PATH compiles the Python package again.
export PYO3_PYTHON=${PYO3_PYTHON:-python3}

# Pinned: a conformance figure means nothing without the version of the suite.
nextest_version=0.9.132
pjdfstest_version=0.2.2
fsx_version=0.3.2
csi_sanity_version=5.6.0
go_version=1.24.7
deny_version=0.19.0
# Pinned: a new lint would fail an unchanged commit. ShellCheck is the distribution's.
clippy_rust_version=1.95.0
ruff_version=0.17.8
mypy_version=2.5.0

# The long scenarios of cli/tests/clients. Those in Rust are marked in .config/nextest.toml.
long_clients='test_clouds.py or test_compare_ or test_handover.py or test_slow_line.py'

say() { printf '\033[1m==> %s\033[0m\n' "$*" >&2; }

usage() {
  cat <<'TXT'
./x up [OPTIONS]     build, start an embedded cluster and mount it (options: globalfs up --help)
./x up --release     the same with the release binary, for measuring
./x test             install what is missing, and run the lints and the quick tier of the tests
./x test --long      the long scenarios that ./x test leaves out, at the same size
./x test --full      all tests at their full size and on the packaged binary, and those of the slow tools
./x test --slice N   one of 16 slices of the full tier and of the long scenarios, on the dev binary
./x test [--full] [CRATE | e2e] [FILTER]
                     only a crate's tests or the end-to-end ones, and only those whose names match
./x build            build the release binary and print its path
./x check [FILTER]   rustfmt, clippy and the tests that a change usually breaks
./x lint             all lints: also rustdoc, licences, the fuzz targets and scripts; warnings are errors
./x unit [FILTER]    only the tests that need no cluster
./x clients [ARGS]   only the tests of the gateway, copy, Python, tenants, encryption and reloads (arguments: pytest's)
./x promises [ARGS]  only the table of promises and the tests of doctor; all of it takes hours (arguments: pytest's)
./x enrolment [ARGS] only the tests of setup, token, join and blocked UDP (arguments: pytest's)
./x conformance      only the POSIX suites (pjdfstest, fsx) on a mount
./x systemd [ARGS]   as root: boot a container with the package, and test its units (arguments: pytest's)
./x kubernetes [ARGS]  as root: start Kubernetes in namespaces of its own, and test the chart and the manifests (the same)
./x sim ARGS...      build, then run the simulator with ARGS (options: ./x sim --help)
./x soak [MINUTES]   play simulated clusters from fresh seeds on all processors, for 10 minutes unless told otherwise
./x lifetime [MINUTES] [--seed N]
                     play an operator's years on real processes, up to a restore (options: ./x lifetime --help)
./x peers [OPTIONS]  install CephFS and GlusterFS, and measure GlobalFS beside them (options: ./x peers --help)
./x peers contents   measure reads and writes of file contents on a slow S3 server (options: ./x peers contents --help)
./x peers cores      measure a mount's CPU time per GiB, and that of its busiest thread (options: ./x peers cores --help)
./x peers updates    measure the CPU time of an update in a mount, a primary and a learner (options: ./x peers updates --help)
./x peers lines      measure two regions on lines with loss or little bandwidth (options: ./x peers lines --help)
./x peers tunnel     measure a mount whose network drops UDP (options: ./x peers tunnel --help)
./x peers scale      measure checks, a new mirror and a restore on 13 million files (options: ./x peers scale --help)
./x peers history    measure history, snapshots, clones and the backup (options: ./x peers history --help)
./x peers gateways   measure the S3 gateway, copy and the Python package (options: ./x peers gateways --help)
./x peers access     measure encryption, a tenant and the audit trail (options: ./x peers access --help)
./x copies [OPTIONS] measure copies of file contents to a far mirror (options: ./x copies --help)
./x package          build a Debian package in dist/; with micromamba also an archive and a wheel for glibc 2.28
./x setup [tests]    only install what building (or testing) needs
./x run ARGS...      build, then run globalfs with ARGS; with --release before them, the release binary
./x cargo ARGS...    cargo with the settings of these commands, so that nothing is compiled twice
TXT
}

as_root() {
  if [ "$(id -u)" -eq 0 ]; then
    "$@"
  elif command -v sudo >/dev/null; then
    sudo "$@"
  else
    say "that needs root, and there is no sudo: run \"./x setup tests\" as root once, then come back"
    exit 3
  fi
}

can_open_fuse() { [ -c /dev/fuse ] && (: <>/dev/fuse) 2>/dev/null; }

can_list_files() { git ls-files --error-unmatch x >/dev/null; }
without_git='the lints of scripts and fuzz targets, because git cannot list the files here'

# Prints what the tests with mounts need and do not have here, if anything.
missing_for_mounts() {
  local missing=
  [ "$(id -u)" -eq 0 ] || missing+=', root'
  can_open_fuse || missing+=', access to /dev/fuse'
  unshare --mount --net true 2>/dev/null || missing+=', mount and network namespaces'
  echo "${missing#, }"
}

# Sets `missing`, `runnable` (a filter of nextest) and `omissions`. CI must not pass with less than all.
check_machine() {
  local version
  missing=$(missing_for_mounts)
  runnable='all()'
  omissions=()
  if [ -n "$missing" ]; then
    runnable="not ($(tests_marked root))"
    omissions+=("the tests that mount a volume or use namespaces, for lack of $missing")
  fi
  for version in 6.12 6.18; do
    printf '%s\n' $version "$(uname -r)" | sort --check=quiet --version-sort && continue
    runnable+=" and not ($(tests_marked "Linux $version"))"
    omissions+=("the tests that need Linux $version")
  done

  command -v git >/dev/null || packages git
  can_list_files || omissions+=("$without_git")
  [ -z "${GLOBALFS_BINARY:-}" ] || omissions+=("this clone's program, because GLOBALFS_BINARY names $GLOBALFS_BINARY")
  [ -z "${GLOBALFS_TEST_REFERENCE+set}" ] || omissions+=("all clusters, because GLOBALFS_TEST_REFERENCE is set")
  [ -z "${UPDATE_GOLDEN+set}" ] || omissions+=("the comparisons with golden files, because UPDATE_GOLDEN is set")

  report_omissions
  [ "${CI:-}" != true ] || [ ${#omissions[@]} -eq 0 ] || { say "with CI=true no test may be left out"; exit 3; }
}

report_omissions() {
  local omission
  for omission in "${omissions[@]}"; do say "left out: $omission"; done
}

have_package() { dpkg-query -W -f='${Status}' "$1" 2>/dev/null | grep -q 'ok installed'; }

packages() {
  command -v dpkg-query >/dev/null || { say "not Debian: make sure that these are installed: $*"; return 0; }
  local package absent=()
  for package in "$@"; do have_package "$package" || absent+=("$package"); done
  [ ${#absent[@]} -eq 0 ] && return 0
  say "installing ${absent[*]}"
  as_root apt-get update -qq
  as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${absent[@]}" >/dev/null
}

setup_build() {
  command -v cargo >/dev/null || { say "Rust is missing: install it with rustup, then come back"; exit 3; }
  # RocksDB's bindings are generated with libclang; its C++ needs a compiler.
  packages g++ pkg-config libclang1-14 libclang-common-14-dev
}

cargo_tool() { # name, version, and "conda" if conda-forge has it
  local at=$tools/bin/$1
  if [ -x "$at" ] && [ "$(cat "$tools/$1.version" 2>/dev/null)" = "$2" ]; then return 0; fi
  say "installing $1 $2 (once)"
  # A ready-made binary saves minutes.
  local unpacked=$tools/conda/$1
  if [ "${3:-}" = conda ] && command -v micromamba >/dev/null &&
    micromamba create -q -y -p "$unpacked" -c conda-forge "$1=$2" >/dev/null 2>&1; then
    mkdir -p "$tools/bin"
    ln -sf "$unpacked/bin/$1" "$at"
    echo "$2" >"$tools/$1.version"
    return 0
  fi
  # Without optimisation: they are used a few times, and building them takes a quarter of the time.
  CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_INCREMENTAL=0 CARGO_TARGET_DIR=$CARGO_TARGET_DIR-tools cargo install --quiet --locked --root "$tools" --force "$1@$2"
  echo "$2" >"$tools/$1.version"
}

# Prints the path of a Go that can build csi-sanity. From 1.21 on, Go fetches the version that a module needs; Debian 12 has 1.19.
recent_go() {
  command -v go >/dev/null || packages golang-go
  if dpkg --compare-versions "$(go env GOVERSION | tr -d go)" lt 1.21 2>/dev/null; then
    local toolchain root=$tools/go-$go_version
    toolchain=golang.org/toolchain@v0.0.1-go$go_version.linux-$(go env GOARCH)
    if [ ! -x "$root/bin/go" ]; then
      go mod download "$toolchain" >&2
      cp -rT --no-preserve=mode "$(go env GOMODCACHE)/$toolchain" "$root"
      chmod -R +x "$root/pkg/tool" "$root/bin"
    fi
    echo "$root/bin/go"
  else
    command -v go
  fi
}

# Unpacked instead of installed, because the package would start a Prometheus server.
setup_promtool() {
  command -v promtool >/dev/null && return 0
  say "installing promtool (once)"
  local folder
  folder=$(mktemp -d)
  apt-cache show prometheus >/dev/null 2>&1 || as_root apt-get update -qq
  (cd "$folder" && apt-get download -qq -o APT::Sandbox::User=root prometheus && dpkg-deb -x prometheus_*.deb .)
  install -D "$folder/usr/bin/promtool" "$tools/bin/promtool"
  rm -r "$folder"
}

setup_tests() {
  check_machine
  setup_build
  export PATH=$tools/bin:$PATH
  packages python3 python3-venv shellcheck
  cargo nextest --version >/dev/null 2>&1 || cargo_tool cargo-nextest $nextest_version conda
  setup_promtool
  [ -z "$missing" ] || return 0

  packages procps sqlite3 attr acl libacl1-dev passwd make gcc xz-utils iproute2 curl ca-certificates fuse3 nftables
  cargo_tool pjdfstest $pjdfstest_version
  cargo_tool fsx $fsx_version
  # pjdfstest acts as two unprivileged users; Debian has the first.
  id tests >/dev/null 2>&1 || as_root useradd --system --user-group --no-create-home --shell /usr/sbin/nologin tests
  # Most tests that start clusters wait for them more than half of the time.
  export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(($(nproc) * 2))}
  export GLOBALFS_PJDFSTEST=$tools/bin/pjdfstest GLOBALFS_FSX=$tools/bin/fsx
}

setup_full_tier() {
  export GLOBALFS_TEST_FULL=1
  packages dpkg-dev mmdebstrap
  command -v chromium >/dev/null || packages chromium
  if [ ! -d /usr/lib/postgresql ]; then
    # Without this setting the package would start a server.
    as_root install -D -m 644 /dev/stdin /etc/postgresql-common/createcluster.d/globalfs.conf <<<'create_main_cluster = false'
    packages postgresql
  fi
  export GLOBALFS_CSI_SANITY=$tools/csi-sanity-$csi_sanity_version/csi-sanity
  if [ ! -x "$GLOBALFS_CSI_SANITY" ]; then
    say "installing csi-sanity $csi_sanity_version (once)"
    local go
    go=$(recent_go)
    GOBIN=${GLOBALFS_CSI_SANITY%/*} "$go" install github.com/kubernetes-csi/csi-test/v5/cmd/csi-sanity@v$csi_sanity_version
  fi
}

# Makes the end-to-end tests run the binary that the package contains.
use_packaged_binary() {
  local folder=$CARGO_TARGET_DIR/packaged package
  build_release
  rm -rf "$folder"
  package=$(packaging/debian/build "$release_binary" "$folder")
  dpkg-deb -x "$package" "$folder"
  export GLOBALFS_BINARY=$folder/usr/bin/globalfs
}

# The programs of cli/tests/clients, in environments of their own.
setup_clients() {
  packages python3-venv openssl rclone restic rsync
  if ! command -v node >/dev/null || ! command -v npm >/dev/null; then packages nodejs npm; fi
  local wanted=cli/tests/clients/package.json
  if ! cmp -s $wanted "$tools/clients-js/installed.json"; then
    say "installing Azurite and the clients for JavaScript (once)"
    rm -rf "$tools/clients-js"
    install -D -m 644 $wanted "$tools/clients-js/package.json"
    (cd "$tools/clients-js" && npm install --ignore-scripts --no-audit --no-fund --loglevel error)
    cp $wanted "$tools/clients-js/installed.json"
  fi
  wanted=cli/tests/clients/requirements.txt
  cmp -s $wanted "$tools/clients/requirements.txt" && return 0
  say "installing the S3 clients for Python (once)"
  python3 -m venv --clear "$tools/clients"
  "$tools/clients/bin/pip" install --quiet -r $wanted
  cp $wanted "$tools/clients"
}

test_clients() { run_pytest cli/tests/clients "$@"; }

run_pytest() {
  setup_clients
  # `pip install ./python` would compile the client a second time, with other features.
  local site=$CARGO_TARGET_DIR/python
  rm -rf "$site"
  mkdir -p "$site/globalfs.dist-info"
  cp -r python/globalfs "$site"
  cp "$CARGO_TARGET_DIR/debug/libglobalfs_native.so" "$site/globalfs/_native.abi3.so"
  { echo '[fsspec.specs]'; grep '^globalfs = ' python/pyproject.toml | tr -d '"'; } >"$site/globalfs.dist-info/entry_points.txt"
  GLOBALFS_BINARY=${GLOBALFS_BINARY:-$dev_binary} GLOBALFS_DELAYED_S3=$CARGO_TARGET_DIR/debug/examples/delayed_s3 \
    GLOBALFS_NODE_MODULES=$tools/clients-js \
    PYTHONPATH=$site:cli/tests PATH=$tools/clients/bin:$PATH .config/own-mounts python -B -m pytest --durations 10 "$@"
}

play_lives() {
  setup_clients
  GLOBALFS_BINARY=${GLOBALFS_BINARY:-$dev_binary} PYTHONPATH=cli/tests \
    GLOBALFS_WORKERS=${GLOBALFS_WORKERS:-8} \
    exec .config/own-mounts "$tools/clients/bin/python" -B -m lifetime --logs "$CARGO_TARGET_DIR/lifetime" "$@"
}

lifetime() {
  packages fuse3
  case " $* " in
    *" -h "* | *" --help "* | *" --plan "*) ;;
    *) [ -n "${GLOBALFS_BINARY:-}" ] || { setup_build; build_dev; } ;;
  esac
  play_lives "$@"
}

build_packages() { # directory
  local package
  packages dpkg-dev
  build_release
  package=$(packaging/debian/build "$release_binary" "$1")
  echo "$package"

  command -v micromamba >/dev/null || { say "no archive and no wheel: their compiler needs micromamba"; return 0; }
  if [ ! -x "$tools/wheels/bin/maturin" ]; then
    packages python3-venv
    python3 -m venv "$tools/wheels"
    "$tools/wheels/bin/pip" install --quiet 'maturin>=1.9,<2' wheel
  fi
  PATH=$tools/wheels/bin:$PATH packaging/portable/build "$package" "$CARGO_TARGET_DIR/release/libglobalfs_native.so" "$1"
}

test_package() { # systemd or kubernetes, pytest's arguments
  [ "$(id -u)" -eq 0 ] || { say "./x $1 needs root"; exit 2; }
  local prepared=$tools/prepared go=
  setup_build
  setup_clients
  packages mmdebstrap iproute2 procps curl
  command -v micromamba >/dev/null || { say "install micromamba first: Kubernetes and MinIO come from conda-forge"; exit 3; }
  if [ "$1" = kubernetes ]; then
    packages containerd containernetworking-plugins iptables buildah
    go=$(recent_go)
  else
    packages systemd-container
  fi
  say "building the package and the images"
  rm -rf "$prepared/dist"
  build_packages "$prepared/dist"
  GO=$go packaging/tests/prepare "$1" "$prepared"

  # Each file gets namespaces of its own. Exit code 5 means that the arguments select none of its tests.
  local file status=5
  for file in "packaging/tests/test_$1"*.py; do
    if packaging/tests/isolated env -i PATH="$PATH" GLOBALFS_BINARY="$release_binary" GLOBALFS_PREPARED="$prepared" \
      "$tools/clients/bin/python" -B -m pytest "$file" "${@:2}"; then
      status=0
    else
      [ $? -eq 5 ] || return 1
    fi
  done
  return $status
}

# Cargo for the dev profile, and for the release profile.
dev() { RUSTC_WRAPPER=${RUSTC_WRAPPER:-$PWD/.cargo/unoptimised-tests} .cargo/with-rocksdb any cargo "$@"; }
release() { .cargo/with-old-glibc .cargo/with-rocksdb bundled cargo "$@"; }

# The example makes cargo select the features that the tests need, so that they compile nothing again.
build_dev() { dev build --locked --workspace --bin globalfs --example delayed_s3; }

# Without those features, among which are the switches for planted bugs.
build_release() { packages python3; release build --release --locked -p globalfs -p globalfs-python; }

# By itself, because an example would give the release binary the features of tests.
build_s3_server() { .cargo/with-old-glibc cargo build --release --locked -p datastore --example delayed_s3; }

# Runs a command with the toolchain of the lints.
pinned() {
  if [[ $(rustc --version) = "rustc $clippy_rust_version "* ]]; then
    "$@"
  elif rustup run $clippy_rust_version cargo clippy --version >/dev/null 2>&1 ||
    rustup toolchain install $clippy_rust_version --no-self-update --profile minimal --component clippy,rustfmt; then
    RUSTUP_TOOLCHAIN=$clippy_rust_version "$@"
  else
    say "Rust $clippy_rust_version cannot be installed: linting with $(rustc --version), which may find other things"
    "$@"
  fi
}

lint_rust() {
  pinned cargo fmt --all --check
  pinned dev clippy --locked --workspace --all-targets -- -D warnings
}

# Prints the tracked files with this suffix or interpreter, except for those in .config/unlinted-scripts.txt.
scripts() { # suffix, interpreter
  { git ls-files "*.$1"; git grep -InE "^#!.*[/ ]($2)( |\$)" | sed -n 's/^\([^:]*\):1:.*/\1/p' || true; } |
    sort -u | grep -vxFf .config/unlinted-scripts.txt || true
}

lint_scripts() {
  local shell python sources
  can_list_files || say "left out: $without_git"
  mapfile -t shell < <(scripts sh 'sh|bash')
  mapfile -t python < <(scripts py python3)
  mapfile -t sources < <(scripts py python3 | grep -vE '(^|/)tests?[/_]'; git ls-files 'cli/tests/lifetime/*.py')
  if [ ${#shell[@]} -gt 0 ]; then
    command -v shellcheck >/dev/null || packages shellcheck
    shellcheck "${shell[@]}"
  fi
  [ ${#python[@]} -gt 0 ] || return 0
  if [ ! -e "$tools/python/ruff-$ruff_version-mypy-$mypy_version" ]; then
    packages python3-venv
    python3 -m venv --clear "$tools/python"
    "$tools/python/bin/pip" install --quiet ruff==$ruff_version mypy==$mypy_version
    touch "$tools/python/ruff-$ruff_version-mypy-$mypy_version"
  fi
  "$tools/python/bin/ruff" check --no-cache "${python[@]}"
  # They import unlinted scripts.
  [ ${#sources[@]} -eq 0 ] ||
    "$tools/python/bin/mypy" --strict --follow-imports silent --allow-untyped-calls --cache-dir "$CARGO_TARGET_DIR/mypy" "${sources[@]}"
}

lint_quickly() {
  packages git
  lint_rust
  cargo_tool cargo-deny $deny_version conda
  "$tools/bin/cargo-deny" --locked check --config .config/deny.toml licenses sources
  lint_scripts
}

lint_release() {
  # Tests switch on features that a release lacks, so no other check shows that it compiles.
  dev check --locked -p globalfs -p globalfs-python
  RUSTDOCFLAGS='-D warnings' pinned dev doc --locked --workspace --no-deps
}

lint() {
  lint_quickly
  lint_release
  local manifest
  # Those two would check most of the workspace again, and only call functions that tests call too.
  for manifest in $(git ls-files '*/fuzz/Cargo.toml' ':!sim' ':!fs-client'); do
    # The workspace's versions, so that nothing newer is fetched or compiled.
    cp Cargo.lock "${manifest%.toml}.lock"
    CARGO_TARGET_DIR=$CARGO_TARGET_DIR-fuzz cargo check --quiet --manifest-path "$manifest"
  done
}

# Prints the filter of .config/nextest.toml that has this comment.
tests_marked() { sed -n "s/^filter = '\(.*\)' # $1\$/\1/p" .config/nextest.toml; }

# Runs a part of ./x test, and keeps its output and whether it has passed for `totals`. The command must be a program: errexit would
# not hold inside a function.
part() { # name, command
  local report=$CARGO_TARGET_DIR/reports/$1
  PY_COLORS=0 "${@:2}" 2>&1 | tee "$report" && touch "$report.passed"
}

# Prints the output of the parts that have failed, and one line of totals. A part that counts no tests counts as one. Every test
# that has not run counts as skipped, also those of the other tiers.
totals() { # names of parts
  local name report summary passed=0 failed=0 skipped=$rust_tests good bad
  count() { grep -oE "[0-9]+ ($1)" <<<"$summary" | awk '{ sum += $1 } END { print sum + 0 }' || true; }
  for name in clients promises enrolment; do
    [[ " $* " = *" $name "* ]] || skipped=$((skipped + $(cat "cli/tests/$name"/test_*.py | grep -c '^ *def test_')))
  done
  for name in alerts lints life; do
    [[ " $* " = *" $name "* ]] || skipped=$((skipped + 1))
  done
  for name in "$@"; do
    report=$CARGO_TARGET_DIR/reports/$name
    summary=$(grep -aE '^ +Summary \[|^=+ [0-9]+ (passed|failed|error).* in [0-9]|^test result: ' "$report" || true)
    good=$(count passed) bad=$(count 'failed|timed out|exec failed|error')
    case $summary in
      *'Summary ['*) skipped=$((skipped - good - bad)) ;;
      *) skipped=$((skipped + $(count 'skipped|deselected|ignored'))) ;;
    esac
    [[ -n $summary || $name =~ ^(alerts|lints|life)$ ]] || rm -f "$report.passed"
    if [ -e "$report.passed" ]; then
      [ -n "$summary" ] || good=1
    else
      tail -n 200 "$report" >&2
      say "the part \"$name\" has failed: its output is in $report"
      bad=$((bad > 0 ? bad : 1))
    fi
    passed=$((passed + good)) failed=$((failed + bad))
  done
  # The reasons of all failures together, for those who see only the end of a log.
  for name in "$@"; do
    report=$CARGO_TARGET_DIR/reports/$name
    [ -e "$report.passed" ] || grep -aE -m 20 '^(E  |FAILED |ERROR )|panicked at' "$report" | cut -c 1-1000 >&2 || true
  done
  report_omissions
  say "$((SECONDS / 60)) min $((SECONDS % 60)) s"
  echo "tests: $passed passed, $failed failed, $skipped skipped"
  [ $failed -eq 0 ]
}

# Compiles all tests, and sets the caller's `nextest` to a command that takes a filter, and `rust_tests` to their number.
prepare_parts() { # options of nextest
  say "building"
  # All at once, so that no processor waits for the last crate of a step.
  dev build --locked --workspace --lib --bins --tests --examples
  # With this list nextest does not wait for the build directory, which the lints lock.
  local programs=$CARGO_TARGET_DIR/tests.json reports=$CARGO_TARGET_DIR/reports
  dev nextest list --locked --workspace --list-type binaries-only --message-format json >"$programs"
  rust_tests=$(cargo nextest list --binaries-metadata "$programs" --ignore-default-filter --run-ignored all -T oneline | wc -l)
  [ -n "$missing" ] || setup_clients
  rm -rf "$reports"
  mkdir -p "$reports"
  nextest=(cargo nextest run --binaries-metadata "$programs" --color never "$@" -E)
  # A script's background jobs ignore Ctrl-C.
  trap 'trap - INT; kill 0' INT
}

test_long() {
  local nextest rust_tests alone long
  prepare_parts
  alone=$(tests_marked alone) long=$(tests_marked long)
  part timed-tests "${nextest[@]}" "($long) and ($alone)" || true
  {
    part clients ./x pytest -k "$long_clients" || true
    part promises env "GLOBALFS_BINARY=${GLOBALFS_BINARY:-$dev_binary}" ./x promises -k 'not test_table' || true
    part enrolment env "GLOBALFS_BINARY=${GLOBALFS_BINARY:-$dev_binary}" ./x enrolment -k 'not sample'
  } >/dev/null &
  part tests "${nextest[@]}" "($long) and not ($alone)" || true
  wait
  totals timed-tests clients promises enrolment tests
}

test_slice() { # number from 0 to 15
  local nextest rust_tests files parts=(tests)
  prepare_parts --ignore-default-filter --partition "hash:$(($1 + 1))/16"
  # The package cannot be built from a binary with conda-forge's RocksDB.
  part tests "${nextest[@]}" "$runnable and not test(_empty_debian_tree)" || true

  mapfile -t files < <(printf '%s\n' cli/tests/*/test_*.py | LC_ALL=C sort | grep -E "${long_clients// or /|}|/promises/|/enrolment/" | grep -v test_table)
  [ ${#files[@]} -le 16 ] || { say "there are more long scenarios than slices: give a slice several in ./x"; exit 1; }
  if [ "$1" -lt ${#files[@]} ]; then
    parts+=("$(cut -d / -f 3 <<<"${files[$1]}")")
    part "${parts[1]}" env -u GLOBALFS_TEST_FULL ./x pytest-in "${files[$1]%/*}" -k "${files[$1]##*/}" || true
  fi
  totals "${parts[@]}"
}

test_all() { # quick or full
  pinned cargo fmt --all --check
  local nextest rust_tests alone computing lints=lint wanted='all()' sample='' clients=
  if [ "$1" = full ]; then
    prepare_parts --ignore-default-filter
  else
    prepare_parts
    lints=lint-quickly wanted="not ($(tests_marked long))" clients="not ($long_clients)" sample=sample
  fi
  alone=$(tests_marked alone) computing=$(tests_marked computing)
  say "lints, simulations and searches, in the idle time of the other tests"
  {
    part alerts promtool test rules packaging/prometheus/alerts_test.yml || true
    # nextest leaves out the examples in documentation comments.
    part examples chrt --idle 0 ./x cargo test --locked --workspace --doc || true
    part lints chrt --idle 0 ./x "$lints"
  } >/dev/null &
  part simulations chrt --idle 0 "${nextest[@]}" "$computing" --test-threads 2 >/dev/null &
  wanted+=" and $runnable"
  if [ -n "$missing" ]; then
    part tests "${nextest[@]}" "not ($computing) and $wanted" || true
    wait
    totals alerts examples lints simulations tests
    return
  fi

  say "tests that need the machine for themselves"
  part timed-tests "${nextest[@]}" "($alone) and $wanted" || true
  say "all other tests"
  {
    part clients ./x pytest -k "$clients" || true
    part promises env "GLOBALFS_BINARY=${GLOBALFS_BINARY:-$dev_binary}" ./x promises -k "$sample" || true
    part enrolment env "GLOBALFS_BINARY=${GLOBALFS_BINARY:-$dev_binary}" ./x enrolment -k "$sample" || true
    part life ./x short-life
  } >/dev/null &
  part tests "${nextest[@]}" "not ($alone) and not ($computing) and $wanted" || true
  wait
  totals alerts examples lints simulations timed-tests clients promises enrolment life tests
}

is_crate() { cargo tree --locked --workspace --depth 0 --prefix none | cut -d' ' -f1 | grep -Fx -- "$1" >/dev/null; }

run_tests() {
  local tier=() crates=(--workspace)
  if [[ ${1:-} =~ ^--(full|slice|long)$ && -n $(missing_for_mounts) ]]; then
    say "./x test $1 needs $(missing_for_mounts); ./x test runs the tests that do not"
    exit 3
  fi
  # With these, tests return early, accept whatever they find, or do not run.
  [[ ! $* =~ ^(|--full|--long|--slice.*)$ ]] || unset GLOBALFS_TEST_REFERENCE UPDATE_GOLDEN PYTEST_ADDOPTS
  setup_tests
  case ${1:-} in
    --full)
      shift
      setup_full_tier
      use_packaged_binary
      [ $# -gt 0 ] || { test_all full; return; }
      tier=(--ignore-default-filter)
      build_dev
      ;;
    --slice)
      [[ $# -eq 2 && $2 =~ ^[0-9]{1,9}$ ]] || { say "./x test --slice takes one number, which is taken modulo 16"; exit 2; }
      setup_full_tier
      test_slice $((10#$2 % 16))
      return
      ;;
    --long)
      [ $# -eq 1 ] || { say "./x test --long takes no filter: ./x test e2e FILTER runs long tests too"; exit 2; }
      test_long
      return
      ;;
    "") test_all quick; return ;;
  esac
  if [ "$1" = e2e ]; then
    crates+=(--test e2e)
    shift
  elif is_crate "$1"; then
    crates=(-p "$1")
    shift
  fi
  # nextest runs what any of several filters selects.
  local filter=(-E "$runnable")
  [[ " $* " != *" -E "* ]] || filter=()
  dev nextest run --locked "${crates[@]}" "${tier[@]}" "${filter[@]}" "$@"
}

# All clones share the compiled tests and their reports, so two runs at once would mix their results.
test_exclusively() {
  local lock=$CARGO_TARGET_DIR.lock
  mkdir -p "$(dirname "$lock")"
  flock --nonblock "$lock" true || say "waiting for another ./x test that uses $CARGO_TARGET_DIR"
  exec flock --close "$lock" ./x test-locked "$@"
}

soak() {
  local minutes=${1:-10}
  # Also 0.5, but not 0: that would try nothing and call it well.
  if [ $# -gt 1 ] || ! [[ $minutes =~ ^[0-9]{1,6}(\.[0-9]+)?$ && $minutes =~ [1-9] ]]; then
    say "./x soak takes one number, the minutes to play, such as 60; not '$*'"
    exit 2
  fi
  setup_build
  .cargo/with-old-glibc cargo build --release --locked -p sim
  "$CARGO_TARGET_DIR/release/sim" --journals --fresh --seeds 500
  "$CARGO_TARGET_DIR/release/sim" --buckets --fresh --seeds 500
  "$CARGO_TARGET_DIR/release/sim" --tenants --fresh --seeds 500
  # Each failure is told with the command that plays it again; its trace is written beside the others.
  exec "$CARGO_TARGET_DIR/release/sim" --fresh --minutes "$minutes" --keep-going --traces "$CARGO_TARGET_DIR/soak"
}

peers_on_s3() { # script, options
  case " $* " in
    *" -h "* | *" --help "*) ;;
    *)
      setup_build
      packages iproute2 redis-server curl openssl nftables
      build_release
      build_s3_server
      ;;
  esac
  exec python3 -B "benches/peers/$1.py" --globalfs "$release_binary" --server "$CARGO_TARGET_DIR/release/examples/delayed_s3" "${@:2}"
}

peers() {
  packages python3
  case ${1:-} in contents | cores | updates | lines | tunnel | scale | history | gateways | access) peers_on_s3 "$@" ;; esac
  case " $* " in
    *" -h "* | *" --help "*) ;;
    *)
      setup_build
      packages iproute2 git ceph-mon ceph-osd ceph-mds ceph-fuse ceph-common glusterfs-server glusterfs-client redis-server
      build_release
      ;;
  esac
  exec python3 -B benches/peers/compare.py --globalfs "$release_binary" "$@"
}

run() {
  setup_build
  if [ "${1:-}" = --release ]; then
    build_release
    exec "$release_binary" "${@:2}"
  fi
  build_dev
  exec "$dev_binary" "$@"
}

# Before the build, which takes minutes.
check_fuse() {
  if ! can_open_fuse; then
    say "cannot open /dev/fuse: as root, run \"modprobe fuse\" and \"chmod 666 /dev/fuse\"; a container needs --device /dev/fuse"
    exit 3
  fi
  if [ "$(id -u)" -ne 0 ] && ! command -v fusermount3 >/dev/null; then
    say "mounting as a user other than root needs fusermount3: install the package fuse3"
    exit 3
  fi
}

up() {
  local option profile=() options=()
  [[ " $* " =~ \ (-h|--help)\  ]] || check_fuse
  for option in "$@"; do
    if [ "$option" = --release ]; then profile=(--release); else options+=("$option"); fi
  done
  case " $* " in *" --place-auto"*) ;; *) options+=(--place-auto /work) ;; esac
  run "${profile[@]}" up "${options[@]}"
}

command=${1:-help}
[ $# -eq 0 ] || shift
case $command in
  setup) if [ "${1:-}" = tests ]; then setup_tests; else setup_build; fi ;;
  build) setup_build; build_release; echo "$release_binary" ;;
  up) up "$@" ;;
  run) run "$@" ;;
  cargo) setup_build; if [[ " $* " = *" --release "* ]]; then release "$@"; else dev "$@"; fi ;;
  lint) setup_build; lint ;;
  check) setup_tests; lint_rust; dev nextest run --locked --workspace --profile check -E "$runnable" "$@" ;;
  unit) setup_tests; dev nextest run --locked --workspace -E "not binary(e2e) and $runnable" "$@" ;;
  clients) setup_tests; dev build --locked --workspace --lib --bins --example delayed_s3; test_clients "$@" ;;
  peers) peers "$@" ;;
  copies) setup_build; packages python3 iproute2; build_release; exec python3 -B benches/peers/copies.py --globalfs "$release_binary" "$@" ;;
  package) setup_build; build_packages dist ;;
  systemd | kubernetes) test_package "$command" "$@" ;;
  soak) soak "$@" ;;
  lifetime) lifetime "$@" ;;
  promises | enrolment)
    [ -n "${GLOBALFS_BINARY:-}" ] || { setup_build; build_dev; }
    run_pytest "cli/tests/$command" "$@"
    ;;
  conformance) setup_tests; dev nextest run --locked --workspace --test e2e -E 'test(/^conformance::/)' "$@" ;;
  test) test_exclusively "$@" ;;
  sim) setup_build; dev build --locked --workspace --bin sim --example delayed_s3; exec "$CARGO_TARGET_DIR/debug/sim" "$@" ;;
  # Parts of ./x test and of CI.
  test-locked) run_tests "$@" ;;
  lint-release) lint_release ;;
  lint-quickly) lint_quickly ;;
  pytest) test_clients "$@" ;;
  pytest-in) run_pytest "$@" ;;
  # Its steps are a clone, new keys, a restart, a crash, a full quota, a rollback and a scrub: see --plan.
  short-life) play_lives --short --seed 6 ;;
  help | -h | --help) usage ;;
  *) usage >&2; exit 2 ;;
esac
