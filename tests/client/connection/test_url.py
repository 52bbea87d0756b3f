from __future__ import annotations

import pytest

from raftstate.client.connection.url import endpoints_of, parse_url
from raftstate.errors import ConfigError, InvalidArgumentError


@pytest.mark.parametrize(
    ("url", "endpoints"),
    [
        ("raftstate://127.0.0.1:7001,127.0.0.1:7002", ("127.0.0.1:7001", "127.0.0.1:7002")),
        ("RaftState://n1:1", ("n1:1",)),
        ("n1:1", ("n1:1",)),
        ("n1:1, n2:65535/", ("n1:1", "n2:65535")),
        ("[::1]:7001", ("[::1]:7001",)),
        ("n1:1,n2:1,n1:1", ("n1:1", "n2:1")),
        ("etcd://n1:2379,n2:2379", ("etcd://n1:2379", "etcd://n2:2379")),
    ],
)
def test_a_url_gives_its_endpoints_in_order_without_repeats(url: str, endpoints: tuple[str, ...]) -> None:
    assert endpoints_of(url) == endpoints


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("", "'' is not host:port"),
        ("n1:1,,n2:1", "'' is not host:port"),
        ("n1", "'n1' is not host:port"),
        (":7001", "':7001' is not host:port"),
        ("::1:7001", "'::1:7001' is not host:port"),
        ("n1:1,n2:0", "'n2:0' is not host:port with a port from 1 to 65535 (IPv6 as [address]:port)"),
        ("n1/a:1", "'n1/a:1' is not host:port"),
        ("http://n1:1", "has an unknown scheme"),
        ("n1:1?cluster", "'' is not the id of a cluster"),
        ("n1:1?cluster=ff", "'ff' is not the id of a cluster; a cluster's id is 16 hexadecimal digits"),
        ("n1:1?id=0x7", "'id=0x7' is neither cluster=ID nor tls=PATH"),
        ("etcd://n1", "'n1' is not host:port"),
    ],
)
def test_the_error_about_a_bad_url_names_the_mistake_and_the_valid_form(url: str, says: str) -> None:
    with pytest.raises(ConfigError) as caught:
        endpoints_of(url)
    assert says in caught.value.message
    assert repr(url) in caught.value.message
    assert "[raftstate://]host:port[,host:port...]" in caught.value.message


@pytest.mark.parametrize(
    "written", ["0123456789abcdef", "0123456789ABCDEF", "0x123456789abcdef", "81985529216486895"]
)
def test_a_cluster_id_is_accepted_in_each_form_that_raftstate_prints(written: str) -> None:
    number = 0x0123456789ABCDEF
    assert parse_url("n1:1", written)[:2] == (("n1:1",), number)
    assert parse_url(f"raftstate://n1:1,n2:1/?cluster={written}")[:2] == (("n1:1", "n2:1"), number)
    assert parse_url(f"n1:1?cluster={written}", number)[:2] == (("n1:1",), number)


def test_the_url_from_the_environment_may_name_the_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTSTATE_URL", "n9:9?cluster=00000000000000ff")
    assert parse_url(None)[:2] == (("n9:9",), 255)


def test_a_short_number_is_a_decimal_id_as_in_the_settings() -> None:
    assert parse_url("n1:1?cluster=8134215589").cluster_id == 8134215589


@pytest.mark.parametrize(
    "cluster", ["", "0", "ff", "n1", "0" * 16, "f" * 16, "0x", 0, -1, 1 << 63, True, 1.5, b"ff"]
)
def test_an_invalid_cluster_id_is_refused(cluster: object) -> None:
    with pytest.raises(
        InvalidArgumentError, match=r"is not the id of a cluster; .* `raftstate status`"
    ) as caught:
        parse_url("n1:1", cluster)  # type: ignore[arg-type]
    assert caught.value.field == "cluster"


def test_two_different_clusters_are_refused() -> None:
    with pytest.raises(InvalidArgumentError, match="names another cluster than cluster='0x1'"):
        parse_url("n1:1?cluster=0x2", "0x1")


@pytest.mark.parametrize("listen", ["", "listen=127.0.0.1:1&"])
def test_an_embedded_store_takes_no_cluster(listen: str) -> None:
    with pytest.raises(ConfigError, match=r"names a store by its directory; leave out cluster="):
        parse_url(f"embedded:d?{listen}cluster=0x1")
    with pytest.raises(InvalidArgumentError, match="names a store by its directory; leave out cluster="):
        parse_url("embedded:d", "0x1")


def test_an_etcd_is_named_by_any_number_of_64_bits() -> None:
    assert parse_url("etcd://n1:1?cluster=ffffffffffffffff")[:2] == (("etcd://n1:1",), (1 << 64) - 1)
    assert parse_url("etcd://n1:1", "0x1")[:2] == (("etcd://n1:1",), 1)


@pytest.mark.parametrize("url", [5, b"n1:1"])
def test_a_url_must_be_text(url: object) -> None:
    with pytest.raises(InvalidArgumentError, match=f"the URL must be a str, got {type(url).__name__}"):
        endpoints_of(url)  # type: ignore[arg-type]


def test_the_default_url_comes_from_the_environment_or_has_the_ports_of_raftstate_dev(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAFTSTATE_URL", "n9:9")
    assert endpoints_of(None) == ("n9:9",)
    monkeypatch.delenv("RAFTSTATE_URL")
    assert endpoints_of(None) == ("127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003")


def test_the_error_about_a_bad_url_from_the_environment_names_the_variable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAFTSTATE_URL", "n9")
    with pytest.raises(ConfigError, match="from the environment variable RAFTSTATE_URL"):
        endpoints_of(None)


def test_a_url_may_name_the_certificates() -> None:
    assert parse_url("n1:1?tls=/a%20b/c") == (("n1:1",), 0, "/a b/c", None, "")
    assert parse_url("n1:1?cluster=0x7&tls=certs/app") == (("n1:1",), 7, "certs/app", None, "")


@pytest.mark.parametrize("end", [" ", "\r"])
@pytest.mark.parametrize("scheme", ["sqlite:///", "embedded:"])
def test_a_url_that_ends_in_white_space_needs_a_store_of_that_name(tmp_path, scheme: str, end: str) -> None:
    (tmp_path / "state").touch()
    url = f"{scheme}{tmp_path}/state{end}"
    with pytest.raises(ConfigError, match=r"ends in .*check its line ends"):
        parse_url(url)
    (tmp_path / f"state{end}").touch()
    assert endpoints_of(url) == (url,)
