"""Spark writes a table with the settings of docs/spark.md, replaces it, and reads it back."""

import json
import os
import re
from pathlib import Path

import pyarrow.dataset
import pytest
from machines import run

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif("GLOBALFS_SPARK" not in os.environ, reason="only the full tier installs Spark"),
]

MANUAL = Path(__file__).parents[3] / "docs/spark.md"
FILES, ROWS = 20, 200_000
JOB = f"""
import sys
from pyspark.sql import SparkSession

spark = SparkSession.builder.getOrCreate()
spark.range(0, 10, numPartitions=2).write.parquet(sys.argv[1])
spark.range(0, {ROWS}, numPartitions={FILES}).write.mode("overwrite").parquet(sys.argv[1])
assert spark.sparkContext.textFile(__file__).count() > 0
print(spark.read.parquet(sys.argv[1]).count())
"""


def settings_of(heading):
    return re.search(f"## {heading}\n.*?```properties\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1]


def run_job(directory, settings, table, variables):
    (directory / "job.py").write_text(JOB)
    (directory / "spark-defaults.conf").write_text(f"{settings}spark.ui.enabled false\n")
    programs = Path(os.environ["GLOBALFS_SPARK"]) / "bin"
    variables = variables | {
        "PATH": f"{programs}:{os.environ['PATH']}",
        "SPARK_CONF_DIR": str(directory),
        "SPARK_LOCAL_IP": "127.0.0.1",
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    job = ["spark-submit", "--master", "local[4]", "job.py", table]
    done = run("env", *(f"{name}={value}" for name, value in variables.items()), *job, cwd=directory)
    assert done.stdout.split()[-1] == str(ROWS)


def check_table(table):
    """Nothing but the table is left: no temporary directory, and no file of the first job."""
    names = sorted(path.name for path in table.iterdir() if path.suffix != ".crc")
    assert names[0] == "_SUCCESS" and len(names) == 1 + FILES, names
    assert sorted(pyarrow.dataset.dataset(table).to_table()["id"].to_pylist()) == list(range(ROWS))


def test_table_on_a_mount(cluster, tmp_path):
    with cluster.mounting("consistency=close-to-open", region="ap") as mount:
        run_job(tmp_path, settings_of("On a mount"), f"file://{mount}/eu/spark-table", {})
    check_table(cluster.mounted("/eu/spark-table"))


def test_table_through_s3a(far_gateway, bucket, files, tmp_path):
    """With the mount's settings too, because users have one file of them."""
    settings = settings_of("On a mount") + settings_of("Through S3A")
    settings = settings.replace("http://127.0.0.1:9000", far_gateway.endpoint)
    run_job(tmp_path, settings, f"s3a://{bucket}/table", far_gateway.variables)
    check_table(files() / "table")
    assert json.loads((files() / "table/_SUCCESS").read_bytes())["committer"] == "magic"
    assert "Uploads" not in far_gateway.s3.list_multipart_uploads(Bucket=bucket)
