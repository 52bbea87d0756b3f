"""Runs MinIO and SeaweedFS on loopback, with TLS from a private authority, and the manual's policy."""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import ssl
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from tempfile import gettempdir
from typing import Any, Self

import boto3
import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import BotoCoreError, ClientError

from raftstate.supervisor import free_ports
from tests.support.waiting import until

HOST, REGION, BUCKET = "127.0.0.1", "us-east-1", "backups"
_SEAWEED_PARTS = ("master", "volume", "filer", "s3")
_MANUAL = Path(__file__).parents[3] / "docs" / "operations" / "backup.md"
POLICY, LIFECYCLE = map(json.loads, re.findall(r"```json\n(.*?)```", _MANUAL.read_text(), re.DOTALL))
ACTIONS = [action for statement in POLICY["Statement"] for action in statement["Action"]]


def _without(action: str) -> dict[str, Any]:
    statements = [each | {"Action": sorted({*each["Action"]} - {action})} for each in POLICY["Statement"]]
    return POLICY | {"Statement": [each for each in statements if each["Action"]]}


POLICIES = {
    "writer": POLICY,
    "reader": POLICY | {"Statement": POLICY["Statement"][:-1]},
    **{action.replace("s3:", "no"): _without(action) for action in ACTIONS},
}
"""The policy of each user, by name."""


class Server(ABC):
    """A server in a folder. `s3` is a client with all rights."""

    program: str
    package: str

    def __init__(self, folder: Path) -> None:
        self.folder, self.port, self.secret = folder, free_ports(1)[0], secrets.token_hex(15)
        self.url, self.authority = f"https://{HOST}:{self.port}", str(folder / "ca" / "ca.crt")
        self.s3 = self._client("s3")
        self._certificates = folder / "ca" / "server"
        self._environment = {"PATH": os.environ["PATH"], "HOME": str(folder), "TMPDIR": str(folder)}

    @contextmanager
    def running(self) -> Iterator[Self]:
        """Run the server, or skip the test if its program is missing."""
        if not shutil.which(self.program):
            pytest.skip(f"{self.program} is not on the PATH; conda-forge has it in {self.package}")
        for arguments in (["init"], ["issue", "server", "--host", HOST]):
            certs = [sys.executable, "-m", "raftstate", "certs", *arguments, "--dir", self.folder / "ca"]
            subprocess.run(certs, check=True, capture_output=True)
        (self.folder / "data").mkdir()
        command, log = self._prepare(), self.folder / "log"
        with (
            closing(self.s3),
            log.open("w") as output,
            subprocess.Popen(
                command, cwd=self.folder, env=self._environment, stdout=output, stderr=output
            ) as process,
        ):
            try:
                until(lambda: process.poll() is not None or self._answers(), log.read_text)
                assert process.poll() is None, log.read_text()
                yield self
            finally:
                process.kill()
                self._clean_up()

    def _clean_up(self) -> None:  # noqa: B027 - not every server needs it
        """Remove what the server has left outside its folder."""

    def _client(self, service: str) -> Any:
        return boto3.client(
            service,
            endpoint_url=self.url,
            region_name=REGION,
            aws_access_key_id="owner",
            aws_secret_access_key=self.secret,
            verify=self.authority,
            config=Config(retries={"max_attempts": 0}, proxies={}),
        )

    def _answers(self) -> bool:
        try:
            self.s3.list_buckets()
        except (BotoCoreError, ClientError):
            return False
        return True

    def log_in(self, user: str, monkeypatch: pytest.MonkeyPatch) -> None:
        """Give all later commands the rights of one of the `POLICIES`."""
        for name, value in self._credentials(user).items():
            monkeypatch.setenv(name, value)

    def check_quota(self) -> None:  # noqa: B027 - MinIO does it by itself
        """Let the server compare the bucket's size with its quota."""

    def takes_writes(self) -> bool:
        """Return whether the bucket accepts one more byte."""
        try:
            self.s3.put_object(Bucket=BUCKET, Key="probe", Body=b"x")
        except (BotoCoreError, ClientError):
            return False
        return True

    def sizes(self) -> dict[str, int]:
        """Return the size of each current file of the backups."""
        listed = self.s3.list_objects_v2(Bucket=BUCKET, Prefix="app/")
        return {each["Key"]: each["Size"] for each in listed.get("Contents", [])}

    @abstractmethod
    def _prepare(self) -> list[str]:
        """Write the server's settings, and return its command."""

    @abstractmethod
    def _credentials(self, user: str) -> dict[str, str]:
        """Return the environment variables for one of the `POLICIES`."""

    @abstractmethod
    def set_quota(self, mebibytes: int) -> None:
        """Limit the bucket's size. The server may take a while to enforce that."""


class Minio(Server):
    program, package = "minio", "minio-server"

    def _prepare(self) -> list[str]:
        (self._certificates / "tls.crt").rename(self._certificates / "public.crt")
        (self._certificates / "tls.key").rename(self._certificates / "private.key")
        self._environment |= {
            "MINIO_UPDATE": "off",
            "MINIO_BROWSER": "off",
            "MINIO_SCANNER_SPEED": "fastest",
            "MINIO_ROOT_USER": "owner",
            "MINIO_ROOT_PASSWORD": self.secret,
        }
        return [
            "minio",
            "server",
            f"--address={HOST}:{self.port}",
            f"--certs-dir={self._certificates}",
            "data",
        ]

    def _credentials(self, user: str) -> dict[str, str]:
        with closing(self._client("sts")) as sts:
            role = {"RoleArn": "arn:minio:iam:::role/unused", "RoleSessionName": user}
            keys = sts.assume_role(**role, Policy=json.dumps(POLICIES[user]))["Credentials"]
        return {
            "AWS_ACCESS_KEY_ID": keys["AccessKeyId"],
            "AWS_SECRET_ACCESS_KEY": keys["SecretAccessKey"],
            "AWS_SESSION_TOKEN": keys["SessionToken"],
        }

    def set_quota(self, mebibytes: int) -> None:
        path = f"/minio/admin/v3/set-bucket-quota?bucket={BUCKET}"
        body = json.dumps({"quota": mebibytes << 20, "size": mebibytes << 20, "quotatype": "hard"}).encode()
        request = AWSRequest("PUT", self.url + path, data=body)
        S3SigV4Auth(Credentials("owner", self.secret), "s3", REGION).add_auth(request)
        context = ssl.create_default_context(cafile=self.authority)
        with closing(HTTPSConnection(HOST, self.port, context=context)) as connection:
            connection.request("PUT", path, body, dict(request.headers))
            assert connection.getresponse().status == 200


class Seaweed(Server):
    program, package = "weed", "seaweedfs"

    def _clean_up(self) -> None:
        for part in _SEAWEED_PARTS:  # no option moves these sockets
            Path(gettempdir(), f"seaweedfs-{part}-grpc-{self._ports[f'{part}.port.grpc']}.sock").unlink(
                missing_ok=True
            )

    def _prepare(self) -> list[str]:
        def identity(name: str, **rights: list[str]) -> dict[str, Any]:
            return {"name": name, "credentials": [{"accessKey": name, "secretKey": self.secret}], **rights}

        users = {
            "identities": [
                identity("owner", actions=["Admin"]),
                *(identity(name, policyNames=[name]) for name in POLICIES),
            ],
        }
        (self.folder / "users.json").write_text(json.dumps(users))
        access = {
            "sts": {
                "issuer": "tests",
                "signingKey": secrets.token_hex(32),
                "tokenDuration": "1h",
                "maxSessionLength": "1h",
            },
            "policy": {"defaultEffect": "Deny", "storeType": "memory"},
            "policies": [{"name": name, "document": each} for name, each in POLICIES.items()],
        }
        (self.folder / "access.json").write_text(json.dumps(access))
        self._environment["WEED_MASTER_VOLUME_GROWTH_COPY_1"] = "1"  # a vacuum takes long for each volume
        names = [f"{part}.{port}" for part in _SEAWEED_PARTS for port in ("port", "port.grpc")]
        self._ports = dict(zip(names, free_ports(len(names)), strict=True)) | {"s3.port": self.port}
        return [
            *("weed", "server", "-dir=data", f"-ip={HOST}", f"-ip.bind={HOST}", "-master.telemetry=false"),
            *("-volume.max=100", "-volume.minFreeSpace=0", "-filer.localSocket=filer.sock"),
            *("-s3", "-s3.config=users.json", "-s3.port.iceberg=0", "-s3.localSocket=s3.sock"),
            "-master.peers=none",
            "-s3.iam.config=access.json",
            f"-s3.cert.file={self._certificates / 'tls.crt'}",
            f"-s3.key.file={self._certificates / 'tls.key'}",
            *(f"-{name}={port}" for name, port in self._ports.items()),
        ]

    def _credentials(self, user: str) -> dict[str, str]:
        return {"AWS_ACCESS_KEY_ID": user, "AWS_SECRET_ACCESS_KEY": self.secret}

    def set_quota(self, mebibytes: int) -> None:
        self._shell(f"s3.bucket.quota -name={BUCKET} -op=set -sizeMB={mebibytes}")

    def check_quota(self) -> None:
        with closing(HTTPConnection(HOST, self._ports["master.port"])) as master:
            master.request("GET", "/vol/vacuum?garbageThreshold=0.3")  # until then, removed files count
            assert master.getresponse().status == 200
        self._shell("s3.bucket.quota.enforce -apply")

    def _shell(self, line: str) -> None:
        master = f"-master={HOST}:{self._ports['master.port']}.{self._ports['master.port.grpc']}"
        filer = f"-filer={HOST}:{self._ports['filer.port']}.{self._ports['filer.port.grpc']}"
        subprocess.run(
            ["weed", "shell", master, filer],
            input=f"{line}\n",
            cwd=self.folder,
            env=self._environment,
            capture_output=True,
            text=True,
            check=True,
        )
