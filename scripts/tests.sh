# shellcheck shell=bash disable=SC2154
# Selects and runs the tests. ./x sources this file, and defines the variables and helpers that it uses.
#
# Every test belongs to exactly one command. The lists below name those of ./x test and of ./x test --long, and
# .config/nextest.toml those that only the full tier runs. ./x ci runs whatever is in none of them, so no test is forgotten.

# These two keep ./x test within four minutes on two processors. It has the end-to-end tests whose names match the first, and
# all other Rust tests but the second's: searches, tests of checkers and tools, and nodes without mounts.
short_end_to_end='^(posix::|causal::effects_|crash::killed_(nodes|mounts)_|cut::(a_region|files_stay_open)_)'
left_to_ci='package(geo-bench) or binary_id(partition-replica::it)
  or (binary_id(sim::it) and not test(::fresh_seeds_))
  or (binary_id(sim-cluster::it) and not test(/^replay::/))
  or (package(multicast) and test(/^exhaustive::/))
  or (package(net) and test(/^congestion::/))
  or (package(fs-fuse) and test(::mount_directory_of_many_entries::))
  or (package(globalfs) and test(/^architecture::|^commands::(bench|interrupted_sweep)_/))'
short="(binary(e2e) and test(/$short_end_to_end/)) or not (binary(e2e) or $left_to_ci)"

long='binary(e2e) and (
  test(/^(backup|chaos|damage|destroying|fsck|members|multi_group|purge|real_input|released|restart)::/)
  or test(/^copies::(alone|backup|caches|clouds|loss|moves|outage|regions)::/)
  or test(/^conformance::pjdfstest_(and_fsx|passes_in_the_root)/)
)'

python_suites=(cli/tests/clients cli/tests/promises cli/tests/enrolment)
programs=$CARGO_TARGET_DIR/tests.json
reports=$CARGO_TARGET_DIR/reports

# Tests that start clusters wait for them about half of the time.
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(($(nproc) * 2))}
python_workers=$(($(nproc) * 3 / 2))

# Sets `omissions`, and `too_new`, the modules of tests that need a later kernel. CI must not pass with less than all.
check_machine() { # further omissions
  local need
  checked=true
  omissions=()
  too_new=()
  [ -z "$missing" ] || omissions+=("the tests that mount a volume or use namespaces, for lack of $missing")
  for need in 6.12=tests::mapped_ids:: 6.18=tests::pruning::; do
    printf '%s\n' "${need%=*}" "$(uname -r)" | sort --check=quiet --version-sort && continue
    too_new+=("${need#*=}")
    omissions+=("the tests that need Linux ${need%=*}")
  done

  [ -z "${GLOBALFS_BINARY:-}" ] || omissions+=("this clone's program, because GLOBALFS_BINARY names $GLOBALFS_BINARY")
  [ -z "${GLOBALFS_TEST_REFERENCE+set}" ] || omissions+=("all clusters, because GLOBALFS_TEST_REFERENCE is set")
  [ -z "${UPDATE_GOLDEN+set}" ] || omissions+=("the comparisons with golden files, because UPDATE_GOLDEN is set")
  omissions+=("$@")

  report_omissions
  [ "${CI:-}" != true ] || [ ${#omissions[@]} -eq 0 ] || { say "with CI=true no test may be left out"; exit 3; }
}

report_omissions() {
  local omission
  for omission in "${omissions[@]}"; do say "left out: $omission"; done
}

# Prints a filter of nextest without the tests that this kernel cannot run. Cargo leaves out those that need root.
runnable() { # filter
  local filter="($1)" module
  for module in "${too_new[@]}"; do filter+=" and not test(/^$module/)"; done
  echo "$filter"
}

# Runs a part of a command, and keeps its output and whether it has passed for `totals`. A function must be run through
# ./x call: errexit would not hold inside it.
part() { # name, command
  local report=$reports/$1
  { PY_COLORS=0 "${@:2}" 2>&1 | tee "$report" && touch "$report.passed"; } || true
}

count() { # pattern of outcomes, summary
  grep -oE "[0-9]+ ($1)" <<<"$2" | awk '{ sum += $1 } END { print sum + 0 }' || true
}

# Prints the output of the parts that have failed, what was not run, and one line of totals. The lints and the alerts count as
# one test each; any other part fails if it has run no test.
totals() { # sentence on what other commands run, names of parts
  local name report summary good bad passed=0 failed=0 broken=()
  for name in "${@:2}"; do
    report=$reports/$name
    summary=$(grep -aE '^ +Summary \[|^=+ [0-9]+ (passed|failed|error).* in [0-9]|^test result: ' "$report" || true)
    good=$(count passed "$summary")
    bad=$(count 'failed|timed out|exec failed|error' "$summary")
    [[ ! $name =~ ^(alerts|lints)$ || ! -e $report.passed ]] || good=1

    if [ ! -e "$report.passed" ] || [ "$good" -eq 0 ]; then
      tail -n 200 "$report" >&2
      say "the part \"$name\" has failed: its output is in $report"
      broken+=("$report")
      bad=$((bad > 0 ? bad : 1))
    fi
    passed=$((passed + good))
    failed=$((failed + bad))
  done

  # The reasons of all failures together, for those who see only the end of a log.
  for report in "${broken[@]}"; do
    grep -aE -m 20 '^(E  |FAILED |ERROR )|panicked at' "$report" | cut -c 1-1000 >&2 || true
  done

  report_omissions
  say "$((SECONDS / 60)) min $((SECONDS % 60)) s"
  [ -z "$1" ] || echo "$1"
  echo "tests: $passed passed, $failed failed"
  [ $failed -eq 0 ]
}

# Compiles the test programs, and these further targets.
build_tests() {
  say "building"
  # All at once, so that no processor waits for the last crate of a step.
  dev build "${workspace[@]}" --tests "$@"

  rm -rf "$reports"
  mkdir -p "$reports"
  # A script's background jobs ignore Ctrl-C.
  trap 'trap - INT; kill 0' INT
}

# Also what the Python tests run, and the examples.
build_everything() { build_tests --lib --bins --examples; }

# With this list nextest does not wait for the build directory, which the lints lock.
list_programs() { dev nextest list "${workspace[@]}" --tests --list-type binaries-only --message-format json >"$programs"; }

# Runs the compiled tests that a filter selects as a part, after installing their tools.
rust_part() { # name, filter, options of nextest
  local selection=(--binaries-metadata "$programs" -E "$(runnable "$2")" "${@:3}")
  setup_tools_of "$(cargo nextest list "${selection[@]}" -T oneline)"
  part "$1" cargo nextest run --color never "${selection[@]}"
}

run_pytest() {
  setup_end_to_end
  setup_clients
  cargo_tool fsx "$fsx_version"
  [ -z "${GLOBALFS_TEST_FULL:-}" ] || setup_spark

  # `pip install ./python` would compile the client a second time, with other features.
  local site=$CARGO_TARGET_DIR/python
  rm -rf "$site"
  mkdir -p "$site/globalfs.dist-info"
  cp -r python/globalfs "$site"
  # A test of another binary may not have built it.
  local native=$CARGO_TARGET_DIR/debug/libglobalfs_native.so
  [ ! -e "$native" ] || cp "$native" "$site/globalfs/_native.abi3.so"
  { echo '[fsspec.specs]'; grep '^globalfs = ' python/pyproject.toml | tr -d '"'; } >"$site/globalfs.dist-info/entry_points.txt"

  GLOBALFS_BINARY=${GLOBALFS_BINARY:-$dev_binary} GLOBALFS_DELAYED_S3=$CARGO_TARGET_DIR/debug/examples/delayed_s3 \
    GLOBALFS_NODE_MODULES=$tools/clients-js PYTHONPATH=$site:cli/tests PATH=$tools/clients/bin:$PATH:$tools/minio/bin \
    .config/own-mounts python -B -m pytest --durations 10 "$@"
}

python_part() { # name, arguments of pytest
  part "$1" env -u GLOBALFS_TEST_FULL ./x call run_pytest -n "$python_workers" "${@:2}"
}

test_python_suite() { # name, arguments of pytest
  setup_build
  if [ "$1" = clients ]; then
    dev build "${workspace[@]}" --lib --bins --example delayed_s3
  elif [ -z "${GLOBALFS_BINARY:-}" ]; then
    build_dev
  fi
  run_pytest "cli/tests/$1" "${@:2}"
}

# ./x test where nextest is missing. This takes longer: cargo runs one test after the other, and also most of those left to ./x ci.
test_short_with_cargo() {
  local names name skipped=(table::every_cell_keeps_its_promise_or_reports_its_end)
  check_machine 2>/dev/null
  names=$(dev test "${workspace[@]}" --tests --quiet -- --list | sed -n 's/: test$//p')
  for name in "${too_new[@]}"; do
    mapfile -t -O ${#skipped[@]} skipped < <(grep "^$name" <<<"$names")
  done
  if [ -z "$missing" ]; then
    names=$(dev test "${workspace[@]}" --test e2e --quiet -- --list | sed -n 's/: test$//p')
    mapfile -t -O ${#skipped[@]} skipped < <(grep -vE "$short_end_to_end" <<<"$names")
  fi

  # A child that another thread starts would inherit a test's open files and locks.
  dev test "${workspace[@]}" --tests --no-fail-fast -- --test-threads 1 --exact "${skipped[@]/#/--skip=}"
}

test_short() {
  local beside=() runner=(./x call test_short_with_cargo)
  if [ -z "$missing" ]; then
    setup_mounts
    beside=(scripts/with-shared-cluster "${GLOBALFS_BINARY:-$dev_binary}")
  fi

  build_tests
  if fetch_nextest; then
    list_programs
    runner=(cargo nextest run --color never --binaries-metadata "$programs" -E "$(runnable "$short")")
  fi

  part tests "${beside[@]}" "${runner[@]}"
  totals "Left to ./x ci: lints, long searches, most end-to-end tests, POSIX suites and foreign clients; to ./x test --full: the long scenarios." tests
}

# Starts the checks that need no cluster, in the time that the tests leave idle. The caller waits for them.
start_lints() { # function of ./x
  {
    part alerts promtool test rules packaging/prometheus/alerts_test.yml
    # nextest leaves out the examples in documentation comments.
    part examples nice -n 19 ./x cargo test "${workspace[@]}" --doc
    part lints nice -n 19 ./x call "$1"
  } >/dev/null &
}

# Runs a sixteenth of the full tier's Rust tests and of the files with long Python tests, and adds to the caller's `parts`.
run_slice() { # number from 0 to 15
  say "slice $1 of the full tier and of the long scenarios"
  parts+=(slice)
  # The package cannot be built from a binary with conda-forge's RocksDB, and the whole table of promises is too long for a slice.
  GLOBALFS_TEST_FULL=1 rust_part slice 'not (test(_empty_debian_tree) or package(sim-cluster))' \
    --ignore-default-filter --partition "hash:$(($1 + 1))/16"

  local tests files at chosen=()
  tests=$(run_pytest --collect-only --quiet -m long "${python_suites[@]}")
  mapfile -t files < <(sed -n 's|^\([a-z_/]*\.py\)::.*|cli/tests/\1|p' <<<"$tests" | LC_ALL=C sort -u)
  if [ ${#files[@]} -eq 0 ]; then
    say "run_slice in scripts/tests.sh finds no file with long Python tests"
    exit 1
  fi

  for ((at = $1; at < ${#files[@]}; at += 16)); do chosen+=("${files[at]}"); done
  [ ${#chosen[@]} -gt 0 ] || return 0
  parts+=(python-slice)
  python_part python-slice -m long "${chosen[@]}"
}

slice_number() { # --slice N
  [[ $# -eq 2 && $1 = --slice && $2 =~ ^[0-9]{1,9}$ ]] || { say "expected --slice and one number, which is taken modulo 16; not '$*'"; exit 2; }
  echo $((10#$2 % 16))
}

test_slice() { # --slice N
  local slice parts=()
  slice=$(slice_number "$@")
  setup_nextest
  setup_clients
  build_everything
  list_programs

  run_slice "$slice"
  totals '' "${parts[@]}"
}

test_long() {
  setup_nextest
  build_everything
  list_programs

  rust_part tests "$long"
  python_part python -m long "${python_suites[@]}"
  totals '' tests python
}

# Makes the end-to-end tests run the binary that the package contains.
use_packaged_binary() {
  local folder=$CARGO_TARGET_DIR/packaged package
  packages dpkg-dev
  build_release
  rm -rf "$folder"
  package=$(packaging/debian/build "$release_binary" "$folder")
  dpkg-deb -x "$package" "$folder"
  export GLOBALFS_BINARY=$folder/usr/bin/globalfs
}

test_full() {
  setup_ci
  build_everything
  list_programs

  start_lints lint
  rust_part tests 'all()' --ignore-default-filter
  part python ./x call run_pytest -n "$python_workers" "${python_suites[@]}"
  wait
  totals '' alerts examples lints tests python
}

is_crate() { cargo tree --locked --workspace --depth 0 --prefix none | cut -d' ' -f1 | grep -Fx -- "$1" >/dev/null; }

# Runs the tests that both the filter and the arguments select.
test_selection() { # filter, then [CRATE | e2e] and arguments of nextest
  [ -n "${checked:-}" ] || check_machine
  setup_build
  setup_nextest

  local selection=(--workspace --tests) filter
  filter=$(runnable "$1")
  shift
  if [ "${1:-}" = e2e ]; then
    [ -z "$missing" ] || { say "the end-to-end tests need $missing"; exit 3; }
    selection=(--workspace --test e2e)
    shift
  elif is_crate "${1:-}"; then
    selection=(-p "$1")
    shift
  fi
  [ -n "$missing" ] || selection+=(--all-features)
  # nextest runs what any of several filters selects.
  [[ " $* " = *" -E "* ]] || selection+=(-E "$filter")

  [ -n "$missing" ] || setup_mounts
  # This shows the compiler's messages. The next list hides them, because it refuses the options that only a run takes.
  dev nextest list --locked "${selection[@]}" --list-type binaries-only >/dev/null
  setup_tools_of "$(dev nextest list --locked "${selection[@]}" "$@" -T oneline 2>/dev/null)"
  dev nextest run --locked "${selection[@]}" "$@"
}

# With these variables, tests return early, accept whatever they find, or do not run.
forget_switches() { unset GLOBALFS_TEST_REFERENCE UPDATE_GOLDEN PYTEST_ADDOPTS; }

run_test() {
  if [[ ${1:-} =~ ^--(full|slice|long)$ && -n $missing ]]; then
    say "./x test $1 needs $missing; ./x test runs the tests that do not"
    exit 3
  fi
  [[ ! $* =~ ^(|--full|--long|--slice.*)$ ]] || forget_switches
  check_machine
  setup_build

  case ${1:-} in
    "") test_short ;;
    --slice) test_slice "$@" ;;
    --long)
      [ $# -eq 1 ] || { say "./x test --long takes no filter: ./x test e2e FILTER runs long tests too"; exit 2; }
      test_long
      ;;
    --full)
      export GLOBALFS_TEST_FULL=1
      use_packaged_binary
      if [ $# -eq 1 ]; then test_full; else test_selection 'all()' "${@:2}" --ignore-default-filter; fi
      ;;
    *) test_selection 'all()' "$@" ;;
  esac
}

run_ci() { # nothing, or --slice N
  local slice parts=(alerts examples lints tests) unlisted=()
  packages git
  can_list_files || unlisted=("$without_git")
  # The long tests would take hours, so each commit gets another slice of them, and other seeds of simulated clusters.
  local commit
  commit=$(git rev-parse HEAD 2>/dev/null || echo 0)
  [ $# -gt 0 ] || set -- --slice "$((16#${commit:0:4}))"
  export GLOBALFS_FIRST_SEED=${GLOBALFS_FIRST_SEED:-$((16#${commit:0:12}))}
  slice=$(slice_number "$@")

  forget_switches
  check_machine "${unlisted[@]}"
  setup_build
  cargo fmt --all --check
  setup_ci
  build_everything
  list_programs

  start_lints lint_workspace
  rust_part tests "not ($short) and not ($long)"
  if [ -z "$missing" ]; then
    parts+=(python)
    python_part python -m 'not long' "${python_suites[@]}"
    run_slice "$slice"
  fi

  say "waiting for the lints"
  wait
  totals "Left to ./x test --long and --full: the other 15 slices of the long scenarios, and most kills in the table of promises." "${parts[@]}"
}

# All clones share the compiled tests and their reports, so two runs at once would mix their results.
exclusively() { # test or ci, arguments
  local lock=$CARGO_TARGET_DIR.lock
  mkdir -p "$(dirname "$lock")"
  flock --nonblock "$lock" true || say "waiting for another ./x test or ./x ci that uses $CARGO_TARGET_DIR"
  exec flock --close "$lock" ./x call "run_$1" "${@:2}"
}
