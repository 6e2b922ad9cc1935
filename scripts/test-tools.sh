# shellcheck shell=bash disable=SC2154
# Installs the foreign programs that tests run, each once and only for a run that needs it. ./x sources this file, and
# defines the variables and helpers that it uses.

# Pinned: a conformance figure means nothing without the version of the suite.
nextest_version=0.9.132
pjdfstest_version=0.2.2
fsx_version=0.3.2
csi_sanity_version=5.7.0
spark_version=4.3.0
# What S3A and its committers need, in the versions that this Spark was built with.
spark_jars=(
  "org.apache.spark:spark-hadoop-cloud_2.13:$spark_version"
  org.apache.hadoop:hadoop-aws:3.5.0
  software.amazon.awssdk:bundle:2.35.4
  software.amazon.s3.analyticsaccelerator:analyticsaccelerator-s3:1.3.1
)

export PATH=$tools/bin:$PATH
export GLOBALFS_PJDFSTEST=$tools/bin/pjdfstest GLOBALFS_FSX=$tools/bin/fsx
export GLOBALFS_CSI_SANITY=$tools/csi-sanity-$csi_sanity_version/csi-sanity

has_nextest() { cargo nextest --version >/dev/null 2>&1; }

# Fails where nextest would have to be compiled.
fetch_nextest() { has_nextest || conda_tool cargo-nextest $nextest_version; }

setup_nextest() { fetch_nextest || cargo_tool cargo-nextest $nextest_version; }

# What the tests of ./x test run on their mounts.
setup_mounts() { packages python3 iproute2 acl fuse3; }

# What the other end-to-end tests run.
setup_end_to_end() {
  packages python3 iproute2 acl fuse3 procps sqlite3 attr make gcc xz-utils curl ca-certificates nftables
}

setup_posix_suites() {
  packages libacl1-dev passwd
  cargo_tool pjdfstest $pjdfstest_version
  cargo_tool fsx $fsx_version
  # pjdfstest acts as two unprivileged users; Debian has the first.
  id tests >/dev/null 2>&1 || as_root useradd --system --user-group --no-create-home --shell /usr/sbin/nologin tests
}

setup_postgres() {
  [ ! -d /usr/lib/postgresql ] || return 0
  # Without this setting the package would start a server.
  as_root install -D -m 644 /dev/stdin /etc/postgresql-common/createcluster.d/globalfs.conf <<<'create_main_cluster = false'
  packages postgresql
}

# Debian's Go, Java and Node.js are too old, so they are not installed here.
require_program() { # program, name and version
  command -v "$1" >/dev/null && return 0
  say "these tests need $2 or later, and $1 is not on the PATH: install it"
  exit 3
}

setup_csi_sanity() {
  [ ! -x "$GLOBALFS_CSI_SANITY" ] || return 0
  say "installing csi-sanity $csi_sanity_version (once)"
  require_program go 'Go 1.27'
  GOBIN=${GLOBALFS_CSI_SANITY%/*} go install github.com/kubernetes-csi/csi-test/v5/cmd/csi-sanity@v$csi_sanity_version
}

# Installs what these Rust tests run.
setup_tools_of() { # nextest's list, one test on each line
  [[ $1 != *'globalfs::e2e '* ]] || setup_end_to_end
  [[ $1 != *' conformance::'* ]] || setup_posix_suites
  [[ $1 != *' postgres::'* ]] || setup_postgres
  [[ $1 != *::the_official_suite_* ]] || setup_csi_sanity
  [[ $1 != *_empty_debian_tree* ]] || packages dpkg-dev mmdebstrap
  [[ ! $1 =~ ::the_console_is_clicked_|\ browser:: ]] || command -v chromium >/dev/null || packages chromium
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

# The programs of the Python tests, in environments of their own.
setup_clients() {
  packages python3-venv openssl rclone restic rsync
  require_program npm 'Node.js 26'
  local wanted=cli/tests/clients/package.json
  if ! cmp -s $wanted "$tools/clients-js/installed.json"; then
    say "installing Azurite and the clients for JavaScript (once)"
    rm -rf "$tools/clients-js"
    install -D -m 644 $wanted "$tools/clients-js/package.json"
    (cd "$tools/clients-js" && npm install --ignore-scripts --no-audit --no-fund --loglevel error)
    cp $wanted "$tools/clients-js/installed.json"
  fi
  # Only conda-forge has MinIO. Its test is skipped without it.
  if command -v micromamba >/dev/null && [ ! -x "$tools/minio/bin/minio" ]; then
    micromamba create -q -y -p "$tools/minio" -c conda-forge minio-server >&2
  fi
  wanted=cli/tests/clients/requirements.txt
  cmp -s $wanted "$tools/clients/requirements.txt" && return 0
  say "installing the S3 clients for Python (once)"
  python3 -m venv --clear "$tools/clients"
  "$tools/clients/bin/pip" install --quiet -r $wanted
  cp $wanted "$tools/clients"
}

setup_spark() {
  export GLOBALFS_SPARK=$tools/spark-$spark_version
  [ ! -e "$GLOBALFS_SPARK/complete" ] || return 0
  say "installing Spark $spark_version (once)"
  require_program java 'Java 25'
  require_program mvn 'Maven 3.10'
  python3 -m venv --clear "$GLOBALFS_SPARK"
  "$GLOBALFS_SPARK/bin/pip" install --quiet pyspark==$spark_version
  local jar folders=("$GLOBALFS_SPARK"/lib/*/site-packages/pyspark/jars)
  for jar in "${spark_jars[@]}"; do
    mvn --quiet --batch-mode dependency:copy -Dartifact="$jar" -DoutputDirectory="${folders[0]}"
  done
  touch "$GLOBALFS_SPARK/complete"
}

# All that ./x ci needs before its slice. Its parts run side by side, and apt would not let two of them install.
setup_ci() {
  packages git python3-venv shellcheck
  setup_nextest
  setup_promtool
  [ -z "$missing" ] || return 0

  setup_end_to_end
  setup_posix_suites
  setup_clients
}
