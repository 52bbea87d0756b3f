"""A person finds jobs by their labels, and sees the rounds of a loop and the runs of a schedule."""

from __future__ import annotations

import html
import re

import pytest
from selenium.webdriver import Keys

import raftstate
from raftstate.encryption.keyring import KEYS_VARIABLE, new_master_key
from raftstate.models.base.records import now_ms
from raftstate.supervisor import LocalCluster
from tests.support.waiting import until
from tests.ui.browser import MISSING, chromium
from tests.ui.serving import TIMEOUT_S, serving, whole
from tests.ui.subscriptions import fire_now, renew

pytestmark = [pytest.mark.processes, pytest.mark.gate]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A node without the shop's data."""
    with LocalCluster(tmp_path_factory.mktemp("long jobs"), nodes=1, port=0) as cluster:
        cluster.wait_for_leader()
        yield cluster


@pytest.fixture(autouse=True)
def _without_jobs(store):
    for job in list(store.jobs()):
        job.delete()


def add(store, queue, id, **options):
    """Add a job that is newer than all others."""
    job = store.queue(queue).add(id=id, **options)
    until(lambda: now_ms() > job.created_at.timestamp() * 1_000 + 1, "the next millisecond")
    return job


def found(server, text, **query):
    return [(it["queue"], it["id"]) for it in server.get("search", text=text, **query)["items"]]


def buttons(server, **query):
    """Return the addresses of the bulk actions above a list of jobs."""
    page = html.unescape(server.ask("/jobs", **query).text)
    return re.findall(r'href="/do/(queue/retry[?/][^"]*)"', page)


def test_the_search_finds_labels_ids_and_owners_in_all_queues_newest_first(store, server):
    add(store, "b", "first", labels={"order": "17", "city": "New York"}, owner="ann")
    add(store, "a", "ann", labels={"order": "17"}, owner="ann")
    add(store, "b", "third", labels={"order": "17", "name": "O'Brien"})
    add(store, "a", "order=18", labels={"city": "New York"})
    assert found(server, " order=17 ") == [("b", "third"), ("a", "ann"), ("b", "first")]
    assert found(server, 'city="New York" order=17') == [("b", "first")]
    assert found(server, "city=New York") == [("a", "order=18"), ("b", "first")]
    assert found(server, "name=O'Brien") == [("b", "third")]
    assert found(server, "ann") == [("a", "ann"), ("b", "first")]
    assert found(server, "order=18") == [("a", "order=18")]
    for text in ("", " ", "order", "order=", "=", "order=17 order=18", '"', "x=" + "y" * 600, "\x00"):
        assert found(server, text) == [], text
    assert found(server, "order=17", limit=2) == [("b", "third"), ("a", "ann")]
    assert [server.get("search", text="order=17", limit=it)["is_partial"] for it in (2, 3)] == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("label", ["path=C:\\x", "who=O'Neil's"])
def test_a_label_is_found_as_the_job_s_page_shows_it(store, server, label):
    add(store, "a", "1", labels=dict([label.split("=")]))
    assert found(server, label) == [("a", "1")]


@pytest.mark.slow
def test_a_list_reads_the_rarest_label(store, server):
    for number in range(5):
        add(store, "a", str(number), labels={"plan": "pro", "order": str(number)})
    assert server.get("jobs", labels="plan=pro order=4")["looked"] == 1


@pytest.mark.slow
def test_a_list_is_filtered_by_labels(store, server):
    for id, plan in ("1", "pro"), ("2", "free"), ("3", "pro"):
        add(store, "a", id, labels={"shop": "x", "plan": plan}, owner=f"owner {id}")
    assert server.post("job/add", queue="b", id="4", labels={"plan": "pro"}).status == 200
    store.queue("a").job("3").cancel()
    assert whole(server, "jobs", "id", labels="plan=pro", limit=1) == ["1", "3", "4"]
    assert whole(server, "jobs", "id", labels="shop=x plan=pro") == ["1", "3"]
    assert whole(server, "jobs", "id", labels="plan=pro", queue="a", status="waiting") == ["1"]
    assert whole(server, "jobs", "id", labels="plan=pro", owner="owner 2") == []
    assert server.ask("/api/jobs", labels="plan").json["field"] == "labels"


def test_labels_are_found_in_an_encrypted_store(tmp_path, monkeypatch):
    monkeypatch.setenv(KEYS_VARIABLE, new_master_key("labels"))
    url = f"embedded:{tmp_path}"
    with raftstate.connect(url) as store, serving(url, "--timeout", TIMEOUT_S) as server:
        store.queue("a").add(id="j", owner="ann", labels={"order": "17"})
        assert whole(server, "jobs", "id", labels="order=17") == ["j"]
        assert found(server, "order=17") == found(server, "ann") == [("a", "j")]


@pytest.mark.slow
def test_a_bulk_retry_reaches_only_the_jobs_of_the_filter(store, server):
    queue = store.queue("a", retries=0)
    jobs = [queue.add(id=plan, labels={"plan": plan}) for plan in ("pro", "free")]
    queue.work(lambda _: 1 / 0, until_empty=True)
    pro = {"queue": "a", "labels": "plan=pro"}
    assert buttons(server, **pro) == ["queue/retry?queue=a&labels=plan%3Dpro"]
    assert buttons(server, **pro, since="1h") == []
    for labels, status in (" ", 400), ("plan", 400), ("plan=other", 409):
        assert server.post("queue/retry", queue="a", labels=labels).status == status
    assert server.get("queue/retry", **pro)["will"].startswith("All dead jobs of “a” with “plan=pro” will")
    assert server.post("queue/retry", **pro).json["what"] == "retried dead jobs by their labels"
    assert [queue.job(job.id).status for job in jobs] == ["waiting", "dead"]


@pytest.mark.slow
def test_a_loop_shows_its_kept_rounds(store, server):
    renew(store, "ann", 1, 2, 3)
    which = {"queue": "subscription", "id": "ann"}
    job = server.get("job", **which)
    assert (job["round"], [it["number"] for it in job["rounds"]]) == (4, [2, 3])
    assert job["labels"] == {"plan": "pro", "city": "New York"}
    tracks = server.get("job", **which, round=2)["picture"]["tracks"]
    assert [it["result"] for it in tracks] == [None, 2, "charged month 2"]
    assert "has no round 1" in server.ask("/job", **which, round=1).text

    store.queue("subscription").job("ann").cancel()
    assert "from_step=" in server.ask("/job", **which).text
    assert "from_step=" not in server.ask("/job", **which, round=2).text


@pytest.mark.slow
def test_a_follower_is_told_that_its_line_is_gone(store, server):
    renew(store, "ann", 1)
    which = {"queue": "subscription", "id": "ann"}
    with server.events("/api/follow/job", **which) as events:
        first = next(each for each in events if each["data"]["kind"] == "log")
    renew(store, "ann", 2, 3, 4, 5)
    with server.events("/api/follow/job", **which, after=first["id"]) as events:
        assert next(events)["data"]["kind"] == "trimmed"
        assert any("month 5" in str(each["data"]) for each in events)


def test_a_schedule_shows_its_last_runs_as_they_change(store, server):
    queue, which = store.queue("reports"), {"queue": "reports", "id": "hourly"}
    queue.add(id="hourly", cron="@hourly", overlap="skip")
    fire_now(queue, "hourly")
    fire_now(queue, "hourly")
    schedule = server.get("job", **which)
    assert (schedule["overlap"], [it["status"] for it in schedule["runs"]]) == (
        "skip",
        ["skipped", "waiting"],
    )
    with server.events("/live/job", **which) as pages:
        assert "the last run had not ended" in next(pages)["data"]
        queue.job(schedule["runs"][1]["id"]).cancel()
        assert ">cancelled<" in next(pages)["data"]


@pytest.mark.slow
def test_a_run_by_hand_has_the_labels_and_keeps_the_overlap_of_its_schedule(store, server):
    queue = store.queue("reports")
    schedule = queue.add(id="hourly", cron="@hourly", overlap="skip", labels={"team": "ops"})
    assert server.post("job/run", queue="reports", id="hourly").status == 200
    assert len(list(queue.jobs(status="waiting", labels={"team": "ops"}))) == 1
    fire_now(queue, "hourly")
    assert [each.status for each in schedule.runs()] == ["skipped"]


@pytest.mark.slow
def test_all_places_count_a_delayed_job_as_waiting(store, server):
    store.queue("a").add(delay=3_600)

    def text_of(path, **query):
        return " ".join(re.sub("<[^>]*>", " ", server.ask(path, **query).text).split())

    assert server.post("queue/pause", queue="other").status == 200  # Home reads again after an action
    server.home()
    assert "Jobs 1 waiting" in text_of("/")
    assert "Waiting 1 " in text_of("/jobs", queue="a")
    assert " a 1 1 0 " in text_of("/queues")


@pytest.mark.slow
def test_home_speaks_of_no_nodes_on_a_database(tmp_path):
    url = f"sqlite:///{tmp_path / 'state.db'}"
    with raftstate.connect(url) as store:
        store.put("k", b"v")
        with serving(url, "--timeout", TIMEOUT_S) as server:
            until(lambda: "The store holds 1 key" in server.ask("/").text)
            assert "leads" not in server.ask("/").text


def test_work_passes_a_tab_that_needs_keys(tmp_path, monkeypatch):
    url = f"sqlite:///{tmp_path / 'state.db'}"
    with monkeypatch.context() as with_keys:
        with_keys.setenv(KEYS_VARIABLE, new_master_key("work"))
        with raftstate.connect(url) as store:
            store.workflow("w").checkpoint(1)
            store.queue("a").add()
    monkeypatch.delenv(KEYS_VARIABLE, raising=False)
    with serving(url, "--timeout", TIMEOUT_S) as server:
        assert server.ask("/work").headers["location"] == "/queues"


@pytest.mark.slow
def test_work_opens_the_first_tab_that_has_something(tmp_path):
    url = f"embedded:{tmp_path}"
    with raftstate.connect(url) as store, serving(url, "--timeout", TIMEOUT_S) as server:
        assert server.ask("/work").headers["location"] == "/workflows?order=failed"
        store.conversation("c").append("hello")
        assert server.ask("/work").headers["location"] == "/conversations"
        store.queue("a").add()
        assert server.ask("/work").headers["location"] == "/queues"
        store.workflow("gone", keep=1).checkpoint(1)
        until(lambda: not list(store.workflows()))  # it has expired, but its keys are still there
        assert server.ask("/work").headers["location"] == "/queues"


@pytest.mark.slow
@pytest.mark.skipif(bool(MISSING), reason="needs Debian's chromium and chromium-driver")
def test_a_person_goes_from_the_search_box_to_last_month_s_charge(store, server, tmp_path):
    renew(store, "ann", 1, 2)
    add(store, "mail", "welcome", labels={"city": "New York"})
    with chromium(tmp_path) as browser:
        browser.open(server.link)
        browser.find("header [type=search]").send_keys("plan=pro", Keys.ENTER)
        browser.sees("Jobs for “plan=pro”", "h1")
        assert "welcome" not in browser.text("table")
        browser.click("ann", "table")
        browser.find("#rounds a:nth-child(2)").click()
        browser.find("[data-key='step charge'] summary").click()
        browser.sees("charged month 2", ".run")
        browser.click("city=New York", ".facts")
        browser.sees("welcome", "table")
        assert browser.complaints() == []
