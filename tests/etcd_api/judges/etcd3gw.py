"""The tests of etcd3gw, OpenStack's client of the JSON gateway. Its package includes them."""

from __future__ import annotations

import os

from raftstate._util.address import split_address
from tests.etcd_api import tools
from tests.etcd_api.python_suite import run_suite
from tests.etcd_api.trial import Trial

NEEDS = ()
prepare = tools.install_python_packages


def run(trial: Trial) -> None:
    with trial.nodes() as nodes:
        host, port = split_address(nodes.gateways[0])
        os.environ.update(TOOZ_TEST_HTTP_URL=f"http://{host}:{port}", TOOZ_TEST_ETCD_PORT=str(port))
        run_suite(trial, "--pyargs", "etcd3gw.tests.test_etcd3gw")
