import logging
import os
import re
import threading
import time
from email.utils import formatdate
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pytest
from lifetime.enrolled import EnrolledCluster
from lifetime.machines import Site
from moto.server import create_backend_app
from werkzeug.serving import make_server


class Store:
    """An S3 server whose keys can be withdrawn, and whose clock can be wrong."""

    def __init__(self, folder):
        self.folder = folder
        self.valid = set()
        self.clock_error = 0
        self.denies_missing = False
        self.before_request = lambda request: None
        self._app = create_backend_app("s3")
        self.turn = threading.Lock()
        self.server = make_server("127.0.0.1", 0, self._serve, threaded=True)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def keys(self, name):
        self.valid.add(name)
        file = self.folder / f"{name}.keys"
        file.write_text(f"aws_access_key_id = {name}\naws_secret_access_key = hush-{name}\n")
        return file

    def bucket(self, key):
        """The options for a new one."""
        name = os.urandom(8).hex()
        endpoint = f"http://127.0.0.1:{self.server.port}"
        build_opener(ProxyHandler({})).open(Request(f"{endpoint}/{name}", method="PUT")).close()
        table = f'{{ url = "s3://{name}", endpoint = "{endpoint}", allow_http = true }}'
        return ["--bucket", table, "--keys", self.keys(key)]

    def _serve(self, request, respond):
        self.before_request(request)
        key = re.search(r"Credential=([^/]+)", request.get("HTTP_AUTHORIZATION", ""))
        if key and key[1] not in self.valid:
            respond("403 Forbidden", [])
            return [b"<Error><Code>InvalidAccessKeyId</Code></Error>"]

        def respond_denying(status, headers):
            respond("403 Forbidden" if status.startswith("404") else status, headers)

        def respond_late(status, headers):
            wrong = formatdate(time.time() + self.clock_error, usegmt=True)
            respond(status, [(name, wrong if name.lower() == "last-modified" else value) for name, value in headers])

        # Otherwise its conditional puts are not atomic.
        with self.turn:
            if self.denies_missing:
                return self._app(request, respond_denying)
            return self._app(request, respond_late if self.clock_error else respond)


@pytest.fixture
def store(tmp_path):
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    store = Store(tmp_path)
    yield store
    store.server.shutdown()


@pytest.fixture
def cluster(tmp_path):
    site = Site(Path(os.environ["GLOBALFS_BINARY"]), tmp_path / "site", tmp_path)
    yield EnrolledCluster(site)
    site.close()
