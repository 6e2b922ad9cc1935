# shellcheck shell=bash disable=SC2154
# Builds for arm64 on an amd64 machine, and runs the result in qemu-user. ./x sources this file, and defines the variables
# and helpers that it uses.

arm64_target=aarch64-unknown-linux-gnu
# Emulated programs get their libraries from here.
arm64_libraries=/usr/aarch64-linux-gnu
# The end-to-end tests of ./x arm64: a cluster of three regions, and volumes that releases have written on amd64.
arm64_end_to_end='binary(e2e) and test(/^(causal::effects_|released::volumes::(stopped|killed)_volume_of_the_(first|fifth))/)'

# Adds the standard library for arm64 to the Rust that setup_rust has chosen.
add_rust_for_arm64() {
  if [ "$(rustc --print sysroot)" -ef "$conda_rust" ]; then
    micromamba install -q -y -p "$conda_rust" -c conda-forge "rust-std-$arm64_target=$rust_version" >&2
  else
    rustup target add $arm64_target
  fi
}

# Runs a function of ./x with everything set up to build and run programs for arm64.
for_arm64() {
  is_portable || { say "the compiler for arm64 comes from conda-forge: install micromamba, and unset GLOBALFS_LOCAL_BUILD"; exit 3; }
  packages binutils-aarch64-linux-gnu qemu-user-static libc6-arm64-cross libgcc-s1-arm64-cross
  [ -d "$(rustc --print target-libdir --target $arm64_target)" ] || add_rust_for_arm64

  (
    export CARGO_BUILD_TARGET=$arm64_target
    # RocksDB's checksums need these two extensions to be fast. Every server has them, but some boards do not.
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUSTFLAGS=-Ctarget-feature=+crc,+aes
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER=qemu-aarch64-static
    export QEMU_LD_PREFIX=$arm64_libraries
    # For the scripts in packaging/.
    export ARCHITECTURE=arm64 EMULATOR=qemu-aarch64-static STRIP=aarch64-linux-gnu-strip
    "$@"
  )
}

# ./x arm64. The tests of the formats run in the emulator. The end-to-end tests run on this processor, and start the packaged
# program, whose processes are all emulated.
test_arm64() {
  local folder=$CARGO_TARGET_DIR/packaged-arm64
  [ -z "$missing" ] || { say "./x arm64 needs $missing"; exit 3; }
  setup_build
  setup_nextest

  rm -rf "$folder"
  for_arm64 build_packages "$folder"
  dpkg-deb -x "$folder"/globalfs_*.deb "$folder"

  dev nextest list "${workspace[@]}" --test e2e --list-type binaries-only --message-format json >"$programs"
  setup_end_to_end
  rm -rf "$reports"
  mkdir -p "$reports"
  part formats ./x call for_arm64 .cargo/with-old-glibc cargo test --locked -p blob -p metadata --lib --tests
  part clusters env GLOBALFS_BINARY="$folder/usr/bin/globalfs" QEMU_LD_PREFIX=$arm64_libraries ./x call with_emulator \
    cargo nextest run --color never --binaries-metadata "$programs" -E "$arm64_end_to_end"
  totals '' formats clusters
}

# Runs a command for which the kernel starts arm64 programs in the emulator. The command gets a user namespace of its own, so
# that the rest of the machine is unaffected. That needs Linux 6.7.
with_emulator() {
  local holder status=0
  local register='mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc
    cat /usr/lib/binfmt.d/qemu-aarch64.conf >/proc/sys/fs/binfmt_misc/register
    exec "$@"'

  # The tests' files have many owners, and only a process outside the namespace may map all of them.
  unshare --user sleep infinity &
  holder=$!
  while [ "/proc/$holder/ns/user" -ef /proc/self/ns/user ]; do sleep 0.01; done
  echo '0 0 4294967295' | tee "/proc/$holder/uid_map" >"/proc/$holder/gid_map"

  nsenter --user --target "$holder" unshare --mount sh -ec "$register" - "$@" || status=$?
  kill "$holder"
  return $status
}
