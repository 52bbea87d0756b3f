import pytest
import pytest_asyncio

from tests.server.rpc.etcd.doors import running


@pytest_asyncio.fixture
async def rig(tmp_path):
    async with running(tmp_path) as rig:
        yield rig


@pytest.fixture(params=["own", "grpc", "json"])
def door(request, rig):
    return getattr(rig, request.param)


@pytest.fixture(params=["grpc", "json"])
def etcd(request, rig):
    return getattr(rig, request.param)
