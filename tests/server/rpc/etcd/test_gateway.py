"""The HTTP and the JSON of etcd's gateway."""

import json
import re
import ssl

import grpc
import httpx
import pytest

from raftstate.errors import NoLeaderError
from raftstate.server.rpc.etcd import http
from tests.server.rpc.etcd.doors import running
from tests.support.waiting import until_async
from tests.system.tls.conftest import Authority

PUT = b"POST /v3/kv/put HTTP/1.1\r\nHost: h\r\n"


async def test_bad_json_is_refused_with_its_cause(rig):
    for body, cause in [
        ('{"compare": [{"key": "foo"}]}', "compare: key: expected a string in base64"),
        ('{"compare": [{"key": "a b="}]}', "base64"),
        ('{"compare": [{"key": 5}]}', "base64"),
        ('{"compare": [{"key": "aw==", "target": "MODIFIED"}]}', "expected one of VERSION"),
        ('{"compare": [{"version": 1.5}]}', "whole number"),
        ('{"compare": [{"version": 1e30}]}', "version"),
        ('{"success": [{"request_put": {"prev_kv": "no"}}]}', "true or false"),
        ('{"success": {}}', "expected a list"),
        ("[]", "expected an object"),
        ("{} {}", "one object"),
        ("{", "malformed"),
        (b"\xff", "malformed"),
        ("[" * 15_000, "deeply|malformed"),
        ('{"success": [{"request_txn":' * 60 + "{}" + "}]}" * 60, "nested too deeply"),
        ('{"success": [' + "{}," * 100_000, "elements"),
    ]:
        response = await rig.http.post("/v3/kv/txn", content=body)
        assert (response.status_code, response.json()["code"]) == (400, 3)
        assert re.search(cause, response.json()["message"])


async def test_the_forms_that_clients_send_are_understood(rig):
    body = '\ufeff{"key": "aw==\\n", "value": "-_8=", "lease": "0", "prevKv": null, "unknown": [1]}\r\n'
    assert (await rig.http.post("/v3beta/kv/put", content=body)).status_code == 200
    assert (await rig.json.range(key=b"k")).kvs[0].value == b"\xfb\xff"
    assert (await rig.http.post("/v3/kv/lease/timetolive", json={"ID": 1.0})).json()["TTL"] == "-1"
    assert (await rig.http.get("/version")).json()["etcdcluster"] == "3.5.0"
    assert (await rig.http.request("GET", "/version", content="{}")).status_code == 200  # Patroni
    assert (await rig.http.head("/health")).status_code == 200
    [member] = (await rig.json.call("MemberList")).members
    [same] = (await rig.grpc.call("MemberList")).members
    ports = [httpx.URL(each.clientURLs[0]).port for each in (member, same)]
    assert ports[0] - ports[1] == rig.http.base_url.port - rig.server.port


async def test_a_method_takes_only_posts(rig):
    for verb in "GET", "PUT":
        assert (await rig.http.request(verb, "/v3/kv/range")).status_code == 405
    assert (await rig.http.post("/v3/auth/enable")).status_code == 501


PROBES = (
    *("/livez", "/health?serializable=true&exclude=NOSPACE&exclude=CORRUPT", "/health?serializable=true"),
    *("/health?exclude=NOSPACE", "/health", "/readyz?exclude=linearizable_read", "/readyz"),
)


@pytest.mark.parametrize(
    ("trouble", "passing"),
    [
        *(("", "+++++++"), ("no leader", "+++--+-"), ("no space", "++-+-++"), ("damage", "++-----")),
        *(("behind", "+++--+-"), ("stopping", "+++--+-")),
    ],
)
async def test_each_probe_fails_only_for_its_own_troubles(rig, monkeypatch, trouble, passing):
    async def fail(_timeout_s):
        raise NoLeaderError("none")

    await rig.add_users()
    if trouble == "no leader":
        monkeypatch.setattr(rig.server._gateway._node, "confirm", fail)
    elif trouble == "no space":
        monkeypatch.setattr(type(rig.service.driver.gate), "is_short_of_space", True)
    elif trouble == "damage":
        rig.service.driver.health.limit("test", "damaged", may_read=False)
    elif trouble:
        rig.service.driver.health.limit(trouble, "why", is_ready=trouble != "behind")
    statuses = [(await rig.http.get(path)).status_code for path in PROBES]
    assert statuses == [200 if each == "+" else 503 for each in passing]


async def test_a_probe_names_its_checks(rig):
    assert (await rig.http.get("/livez")).text == "ok\n"
    assert (await rig.http.get("/readyz/non_learner?verbose")).text == "[+]non_learner ok\nok\n"
    assert (await rig.http.get("/livez/non_learner")).status_code == 404
    rig.service.driver.health.limit("test", "damaged", may_read=False)
    assert "[-]data_corruption failed" in (await rig.http.get("/readyz")).text


async def test_a_web_page_cant_write(rig):
    for origin in "http://127.0.0.1:1", "null", str(rig.http.base_url):
        response = await rig.http.post("/v3/kv/put", content='{"key": "aw=="}', headers={"Origin": origin})
        assert response.status_code == 403
    assert (await rig.http.request("GET", "/v3/kv/put", content='{"key": "aw=="}')).status_code == 405
    assert rig.service.revision == 1


async def test_bad_http_gets_a_refusal_and_is_closed(rig, monkeypatch):
    monkeypatch.setattr(http, "LINGER_S", 0.01)
    for sent, cause, silent_s in [
        (b"nonsense\r\n\r\n", b"not valid HTTP", 60),
        (PUT + b"X: " + b"x" * 20_000, b"not valid HTTP", 60),
        (PUT + b"Content-Length: 99999999999\r\n\r\n", b"too large", 60),
        (PUT + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n", b"not valid HTTP", 60),
        (PUT, b"too long to arrive", 0.05),
        (PUT + b"Content-Length: 9\r\n\r\n{", b"too long to arrive", 0.05),
    ]:
        monkeypatch.setattr(http, "SILENT_S", silent_s)
        async with rig.socket() as (reader, writer):
            writer.write(sent)
            answer = await reader.read()
        assert answer.startswith(b"HTTP/1.1 400 ")
        assert cause in answer
    assert not rig.server.gate.memory.used_bytes


async def test_a_body_is_asked_for_only_from_a_user(rig):
    await rig.add_users()
    for token, status in (b"wrong", b" 401 "), (b"app", b" 100 "):
        async with rig.socket() as (reader, writer):
            writer.write(
                PUT + b"Authorization: %s\r\nExpect: 100-continue\r\nContent-Length: 9\r\n\r\n" % token
            )
            assert status in await reader.readline()


async def test_each_message_of_a_stream_is_one_chunk(rig):
    await rig.fill(b"a", 10, bytes(100_000))
    body = b'{"create_request": {"key": "AA==", "range_end": "AA==", "start_revision": 1}}'
    async with rig.socket() as (reader, writer):
        writer.write(
            b"POST /v3/watch HTTP/1.1\r\nHost: h\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)
        )
        await reader.readuntil(b"\r\n\r\n")
        for count in 0, 10:
            chunk = await reader.readexactly(int(await reader.readline(), 16) + 2)
            assert len(json.loads(chunk)["result"].get("events", ())) == count
    await until_async(lambda: not rig.service.watch_hub.watch_count)


async def test_connections_beyond_the_gateways_share_are_closed(rig):
    rig.server.gate.files.gateway_max = 1
    await rig.json.put(b"k")
    async with httpx.AsyncClient(trust_env=False, verify=False) as other:
        with pytest.raises(httpx.TransportError):
            await other.get(rig.http.base_url.join("/version"))
    await rig.grpc.put(b"k")


async def test_the_gateway_has_the_nodes_tls_and_takes_certificates_as_users(tmp_path):
    authority = Authority(tmp_path / "certs")
    app = authority.issue("app")
    async with running(tmp_path, tls=authority.issue("n1", "127.0.0.1")) as rig:
        await rig.add_users()
        context = ssl.create_default_context(cafile=app / "ca.crt")
        url = rig.http.base_url.copy_with(scheme="https")
        async with httpx.AsyncClient(base_url=url, verify=context, trust_env=False) as client:
            with pytest.raises((httpx.TransportError, ssl.SSLError)):
                await client.get("/version")
            context.load_cert_chain(app / "tls.crt", app / "tls.key")
            for key, status in ("YS8x", 200), ("Yi8x", 403):
                assert (await client.post("/v3/kv/put", json={"key": key}, timeout=60)).status_code == status
        assert "Use https" in (await rig.http.get("/version")).text


async def test_the_members_urls_keep_a_client_on_tls_while_that_is_optional(tmp_path):
    """Patroni sends its next requests to these URLs, and its token with them."""
    authority = Authority(tmp_path / "certs")
    app = authority.issue("app")
    context = ssl.create_default_context(cafile=app / "ca.crt")
    context.load_cert_chain(app / "tls.crt", app / "tls.key")
    async with (
        running(tmp_path, tls=authority.issue("n1", "127.0.0.1"), tls_optional=True) as rig,
        httpx.AsyncClient(verify=context, trust_env=False, timeout=60) as client,
    ):
        for scheme in "http", "https":
            url = rig.http.base_url.copy_with(scheme=scheme, path="/v3/cluster/member/list")
            [member] = (await client.post(url)).json()["members"]
            assert httpx.URL(member["clientURLs"][0]).scheme == scheme
        files = [(app / name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt")]
        address = f"127.0.0.1:{rig.server.port}"
        async with grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(*files)) as secure:
            for channel, scheme in (rig.channel, b"http://"), (secure, b"https://"):
                assert scheme in await channel.unary_unary("/etcdserverpb.Cluster/MemberList")(b"")


async def test_requests_for_another_protocol_get_plain_answers(rig):
    async with rig.socket() as (reader, writer):
        writer.write(b"CONNECT /version HTTP/1.1\r\nHost: h\r\n\r\n")
        assert (await reader.readline()).startswith(b"HTTP/1.1 405 ")
    # Java's HttpClient offers this with each request.
    response = await rig.http.get("/version", headers={"Connection": "Upgrade", "Upgrade": "h2c"})
    assert (response.status_code, response.headers.get("Connection")) == (200, None)
