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

# Pinned: a new lint would fail an unchanged commit. ShellCheck is the distribution's.
rust_version=$(sed -n 's/^channel = "\(.*\)"$/\1/p' rust-toolchain.toml)
deny_version=0.19.0
ruff_version=0.17.8
mypy_version=2.5.0

say() { printf '\033[1m==> %s\033[0m\n' "$*" >&2; }

usage() {
  cat <<'TXT'
./x up [OPTIONS]     build, start an embedded cluster and mount it (options: globalfs up --help)
./x up --release     the same with the release binary, for measuring
./x test             unit and property tests, the simulator, and real mounts with kills and cuts
./x ci [--slice N]   the rest of what must pass before a merge: lints, POSIX suites, foreign clients, a slice of the long tests
./x test --long      the long scenarios that those two leave out, at the same size
./x test --full      all tests at their full size and on the packaged binary, and those of the slow tools
./x test --slice N   one of 16 slices of the full tier and of the long scenarios, on the dev binary
./x test [--full] [CRATE | e2e] [FILTER]
                     only a crate's tests or the end-to-end ones, and only those whose names match
./x build            build the release binary and print its path
./x check [FILTER]   rustfmt, clippy and the tests that a change usually breaks
./x lint             all lints: also rustdoc, licences, the fuzz targets and scripts; warnings are errors
./x unit [FILTER]    only the tests that need no cluster
./x clients [ARGS]   only the tests of the gateway, copy, Python, tenants, encryption and reloads (arguments: pytest's)
./x promises [ARGS]  only the tests of doctor, and a sample of the table of promises on real processes (arguments: pytest's)
./x enrolment [ARGS] only the tests of setup, token, join and blocked UDP (arguments: pytest's)
./x conformance      only the POSIX suites (pjdfstest, fsx) on a mount
./x systemd [ARGS]   as root: boot a container with the package, and test its units (arguments: pytest's)
./x kubernetes [ARGS]  as root: start Kubernetes in namespaces of its own, and test the chart and the manifests (the same)
./x sim ARGS...      build, then run the simulator with ARGS (options: ./x sim --help)
./x sim cluster ARGS...  the same for whole clusters of the shipped program (options: ./x sim cluster --help)
./x soak [MINUTES]   play simulated clusters from fresh seeds on all processors, for 10 minutes unless told otherwise
./x lifetime [MINUTES] [--seed N]
                     play an operator's years on real processes, up to a restore (options: ./x lifetime --help)
./x peers [OPTIONS]  install CephFS and GlusterFS, and measure GlobalFS beside them (options: ./x peers --help)
./x peers contents   measure reads and writes of file contents on a slow S3 server (options: ./x peers contents --help)
./x peers cores      measure a mount's CPU time per GiB, and that of its busiest thread (options: ./x peers cores --help)
./x peers fleet      measure 50 mounts that load one file and share their caches (options: ./x peers fleet --help)
./x peers updates    measure the CPU time of an update in a mount, a primary and a learner (options: ./x peers updates --help)
./x peers costs --out FILE
                     write a table of costs for the lab, with history and the backup (options: ./x peers costs --help)
./x peers lines      measure two regions on lines with loss or little bandwidth (options: ./x peers lines --help)
./x peers tunnel     measure a mount whose network drops UDP (options: ./x peers tunnel --help)
./x peers scale      measure checks, a new mirror and a restore on 13 million files (options: ./x peers scale --help)
./x peers history    measure history, snapshots, clones and the backup (options: ./x peers history --help)
./x peers sweep      time each feature through each interface, near and far, per file (options: ./x peers sweep --help)
./x peers gateways   measure the S3 gateway, copy and the Python package (options: ./x peers gateways --help)
./x peers access     measure encryption, a tenant and the audit trail (options: ./x peers access --help)
./x peers regressions --before BINARY
                     run those beside an earlier version, and mark what is slower (options: ./x peers regressions --help)
./x copies [OPTIONS] measure copies of file contents to a far mirror (options: ./x copies --help)
./x package [ARCH]   with micromamba: build a Debian package, an archive and a wheel for glibc 2.28 in dist/, and on
                     amd64 all three for arm64 too, in dist/arm64/; ARCH chooses one of the two
./x arm64            as root on amd64: run the formats' tests, a cluster and the released volumes for arm64, emulated
./x setup [tests]    only install what building (or ./x ci) needs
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

# All dev builds select the same crates and features, so that none compiles anything again. The features add the tests that
# need root.
missing=$(missing_for_mounts)
workspace=(--locked --workspace)
[ -n "$missing" ] || workspace+=(--all-features)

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

# Prints the version of the Rust on the PATH, if any. rustup must not begin a download here, where nobody sees it.
rust_in_use() { { RUSTUP_AUTO_INSTALL=0 rustc --version 2>/dev/null || true; } | cut -d' ' -f2; }

# Where conda-forge's Rust is kept, for machines on which rustup is missing or cannot download.
conda_rust=$tools/conda/rust-$rust_version

rustc_of_rustup() { RUSTUP_AUTO_INSTALL=0 rustup which --toolchain "$rust_version" rustc 2>/dev/null || true; }

install_rust() {
  if command -v rustup >/dev/null; then
    say "installing Rust $rust_version with rustup (once)"
    rustup toolchain install "$rust_version" --no-self-update --profile minimal --component clippy,rustfmt >&2 && return 0
  fi
  command -v micromamba >/dev/null || return 1
  say "installing Rust $rust_version from conda-forge (once)"
  rm -rf "$conda_rust"
  micromamba create -q -y -p "$conda_rust" -c conda-forge "rust=$rust_version" >&2 && touch "$conda_rust/complete"
}

# Puts the Rust of rust-toolchain.toml on the PATH. Call it before anything runs cargo or rustc.
setup_rust() {
  [ "$(rust_in_use)" != "$rust_version" ] || return 0
  [ -n "$(rustc_of_rustup)" ] || [ -e "$conda_rust/complete" ] || install_rust || true

  if [ -n "$(rustc_of_rustup)" ]; then
    # The distribution's Rust may come first on the PATH.
    PATH=$(dirname "$(rustc_of_rustup)"):$PATH
  elif [ -e "$conda_rust/complete" ]; then
    PATH=$conda_rust/bin:$PATH
  elif [ -n "$(rust_in_use)" ]; then
    say "Rust $rust_version cannot be installed: trying this machine's $(rust_in_use), whose lints may find other things"
  else
    say "Rust $rust_version is missing, and cannot be installed: install rustup or micromamba, and let it reach the network"
    exit 3
  fi
}

setup_build() {
  setup_rust
  # RocksDB's bindings are generated with libclang; its C++ needs a compiler.
  packages g++ pkg-config libclang1-14 libclang-common-14-dev
}

has_tool() { [ -x "$tools/bin/$1" ] && [ "$(cat "$tools/$1.version" 2>/dev/null)" = "$2" ]; } # name, version

# Installs conda-forge's binary, or fails.
conda_tool() { # name, version
  has_tool "$1" "$2" && return 0
  command -v micromamba >/dev/null || return 1
  say "installing $1 $2 (once)"
  micromamba create -q -y -p "$tools/conda/$1" -c conda-forge "$1=$2" >/dev/null 2>&1 || return 1
  mkdir -p "$tools/bin"
  ln -sf "$tools/conda/$1/bin/$1" "$tools/bin/$1"
  echo "$2" >"$tools/$1.version"
}

cargo_tool() { # name, version
  has_tool "$1" "$2" && return 0
  say "compiling $1 $2 (once)"
  # Without optimisation: they are used a few times, and building them takes a quarter of the time.
  CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_INCREMENTAL=0 CARGO_TARGET_DIR=$CARGO_TARGET_DIR-tools cargo install --quiet --locked --root "$tools" --force "$1@$2"
  echo "$2" >"$tools/$1.version"
}

lifetime() {
  packages fuse3
  case " $* " in
    *" -h "* | *" --help "* | *" --plan "*) ;;
    *) [ -n "${GLOBALFS_BINARY:-}" ] || { setup_build; build_dev; } ;;
  esac
  setup_clients
  GLOBALFS_BINARY=${GLOBALFS_BINARY:-$dev_binary} PYTHONPATH=cli/tests \
    GLOBALFS_WORKERS=${GLOBALFS_WORKERS:-8} \
    exec .config/own-mounts "$tools/clients/bin/python" -B -m lifetime --logs "$CARGO_TARGET_DIR/lifetime" "$@"
}

build_packages() { # directory
  local package built=$CARGO_TARGET_DIR/${CARGO_BUILD_TARGET:-}/release
  packages dpkg-dev
  build_release
  package=$(packaging/debian/build "$built/globalfs" "$1")
  echo "$package"

  is_portable || { say "no archive and no wheel: a local build is not portable"; return 0; }
  if [ ! -x "$tools/wheels/bin/maturin" ]; then
    packages python3-venv
    python3 -m venv "$tools/wheels"
    "$tools/wheels/bin/pip" install --quiet 'maturin>=1.17,<2' wheel
  fi
  PATH=$tools/wheels/bin:$PATH packaging/portable/build "$package" "$built/libglobalfs_native.so" "$1"
}

# The files for arm64 have a directory of their own, so that patterns such as dist/*.deb match one file.
package() { # architecture
  local own
  if [ -z "${GLOBALFS_LOCAL_BUILD:-}" ] && ! is_portable; then
    say "install micromamba first: the packages' compiler comes from conda-forge. With GLOBALFS_LOCAL_BUILD=1 you get only a" \
      "Debian package, which needs this machine's libraries"
    exit 3
  fi
  setup_build
  own=$(dpkg --print-architecture)
  case ${1:-both} in
    "$own") build_packages dist ;;
    arm64) for_arm64 build_packages dist/arm64 ;;
    both)
      build_packages dist
      [ "$own" = amd64 ] || return 0
      is_portable || return 0
      for_arm64 build_packages dist/arm64
      ;;
    *) say "./x package builds for $own and arm64, not for '$1'"; exit 2 ;;
  esac
}

test_package() { # systemd or kubernetes, pytest's arguments
  [ "$(id -u)" -eq 0 ] || { say "./x $1 needs root"; exit 2; }
  local prepared=$tools/prepared
  setup_build
  setup_clients
  packages mmdebstrap iproute2 procps curl
  command -v micromamba >/dev/null || { say "install micromamba first: Kubernetes and MinIO come from conda-forge"; exit 3; }
  if [ "$1" = kubernetes ]; then
    packages containerd containernetworking-plugins iptables buildah
    require_program go 'Go 1.27'
  else
    packages systemd-container
  fi
  say "building the package and the images"
  rm -rf "$prepared/dist"
  build_packages "$prepared/dist"
  packaging/tests/prepare "$1" "$prepared"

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
release() { with_release_compiler .cargo/with-rocksdb bundled cargo "$@"; }

# Runs a cargo command with the compiler of the packages, so that what is measured is what is shipped. A machine without
# micromamba, and one with GLOBALFS_LOCAL_BUILD, builds for itself instead.
with_release_compiler() {
  if is_portable; then
    .cargo/with-old-glibc "$@"
  else
    say "building with this machine's compiler: the result may not run on older systems"
    "$@"
  fi
}

is_portable() { [ -z "${GLOBALFS_LOCAL_BUILD:-}" ] && command -v micromamba >/dev/null; }

# The example makes cargo select the features that the tests need.
build_dev() { dev build "${workspace[@]}" --bin globalfs --example delayed_s3; }

# Without those features, among which are the switches for planted bugs.
build_release() { packages python3; release build --release --locked -p globalfs -p globalfs-python; }

# By itself, because an example would give the release binary the features of tests.
build_s3_server() { with_release_compiler cargo build --release --locked -p datastore --example delayed_s3; }

lint_rust() {
  cargo fmt --all --check
  dev clippy --locked --workspace --all-targets --all-features -- -D warnings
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
  "$tools/python/bin/ruff" check --no-cache --target-version py315 "${python[@]}"
  # They import unlinted scripts.
  [ ${#sources[@]} -eq 0 ] ||
    "$tools/python/bin/mypy" --strict --follow-imports silent --allow-untyped-calls --cache-dir "$CARGO_TARGET_DIR/mypy" "${sources[@]}"
}

# The lints of ./x ci.
lint_workspace() {
  packages git
  lint_rust
  conda_tool cargo-deny $deny_version || cargo_tool cargo-deny $deny_version
  "$tools/bin/cargo-deny" --locked check --config .config/deny.toml licenses sources
  lint_scripts
  # Tests switch on features that a release lacks, so no other check shows that it compiles.
  dev check --locked -p globalfs -p globalfs-python
  RUSTDOCFLAGS='-D warnings' dev doc --locked --workspace --no-deps
}

lint() {
  lint_workspace
  local manifest
  # Those two would check most of the workspace again, and only call functions that tests call too.
  for manifest in $(git ls-files '*/fuzz/Cargo.toml' ':!sim' ':!fs-client'); do
    # The workspace's versions, so that nothing newer is fetched or compiled.
    cp Cargo.lock "${manifest%.toml}.lock"
    CARGO_TARGET_DIR=$CARGO_TARGET_DIR-fuzz cargo check --quiet --manifest-path "$manifest"
  done
}

simulate() {
  local program=sim
  [ "${1:-}" != cluster ] || { program=sim-cluster; shift; }
  setup_build
  dev build "${workspace[@]}" --bin "$program" --example delayed_s3
  exec "$CARGO_TARGET_DIR/debug/$program" "$@"
}

soak() {
  local minutes=${1:-10} half status=0
  # Also 0.5, but not 0: that would try nothing and call it well.
  if [ $# -gt 1 ] || ! [[ $minutes =~ ^[0-9]{1,6}(\.[0-9]+)?$ && $minutes =~ [1-9] ]]; then
    say "./x soak takes one number, the minutes to play, such as 60; not '$*'"
    exit 2
  fi
  setup_build
  with_release_compiler cargo build --release --locked -p sim
  "$CARGO_TARGET_DIR/release/sim" --journals --fresh --seeds 500
  "$CARGO_TARGET_DIR/release/sim" --buckets --fresh --seeds 500
  "$CARGO_TARGET_DIR/release/sim" --tenants --fresh --seeds 500
  # Each failure is told with the command that plays it again; its trace is written beside the others.
  half=$(LC_ALL=C awk "BEGIN { print $minutes / 2 }")
  "$CARGO_TARGET_DIR/release/sim" --fresh --minutes "$half" --keep-going --traces "$CARGO_TARGET_DIR/soak" || status=$?
  # The development build has the planted bugs, and replays the same runs. Here its services are optimised too.
  local crate optimised=()
  for crate in admin cluster daemons globalfs health maintenance setup sim-cluster; do
    optimised+=(--config "profile.dev.package.$crate.opt-level=1")
  done
  dev build "${workspace[@]}" "${optimised[@]}" --bin sim-cluster --example delayed_s3
  "$CARGO_TARGET_DIR/debug/sim-cluster" --fresh --minutes "$half" || status=$?
  return $status
}

peers_on_s3() { # script, options
  case " $* " in
    *" -h "* | *" --help "*) ;;
    *)
      setup_build
      packages iproute2 redis-server curl openssl nftables rclone
      build_release
      build_s3_server
      ;;
  esac
  exec python3 -B "benches/peers/$1.py" --globalfs "$release_binary" --server "$CARGO_TARGET_DIR/release/examples/delayed_s3" "${@:2}"
}

peers() {
  packages python3
  case ${1:-} in contents | cores | fleet | updates | costs | lines | tunnel | scale | history | sweep | gateways | access | regressions) peers_on_s3 "$@" ;; esac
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

. scripts/arm64.sh
. scripts/test-tools.sh
. scripts/tests.sh

command=${1:-help}
[ $# -eq 0 ] || shift
case $command in
  setup) setup_build; [ "${1:-}" != tests ] || setup_ci ;;
  build) setup_build; build_release; echo "$release_binary" ;;
  up) up "$@" ;;
  run) run "$@" ;;
  cargo) setup_build; if [[ " $* " = *" --release "* ]]; then release "$@"; else dev "$@"; fi ;;
  lint) setup_build; lint ;;
  check) setup_build; lint_rust; test_selection 'all()' --profile check "$@" ;;
  unit) test_selection 'not binary(e2e)' "$@" ;;
  conformance) test_selection 'binary(e2e) and test(/^conformance::/)' "$@" ;;
  clients | promises | enrolment) test_python_suite "$command" "$@" ;;
  peers) peers "$@" ;;
  copies) setup_build; packages python3 iproute2; build_release; exec python3 -B benches/peers/copies.py --globalfs "$release_binary" "$@" ;;
  package) package "$@" ;;
  arm64) test_arm64 ;;
  systemd | kubernetes) test_package "$command" "$@" ;;
  soak) soak "$@" ;;
  lifetime) lifetime "$@" ;;
  test | ci) exclusively "$command" "$@" ;;
  sim) simulate "$@" ;;
  # Runs a function in a process of its own, for scripts/tests.sh.
  call) "$@" ;;
  help | -h | --help) usage ;;
  *) usage >&2; exit 2 ;;
esac
