"""A cluster that says "saved" can be restored, and a restore gives the state that it claims or names what is missing."""

import os
import random
import re
import shutil
from datetime import datetime

import pytest
from support.backups import KEY_PAIRS, files, identity, metrics, now, read_on, run, saving, ship, warnings
from support.cluster import eventually
from support.resp_client import ErrorReply

pytestmark = pytest.mark.slow_elections
KEYS_PER_STEP = 16


def test_the_cluster_notices_a_broken_chain_and_repairs_it(make_cluster, tmp_path):
    def cut(path):
        os.truncate(path, path.stat().st_size - 1)

    cases = {"BackupChainUnchecked": (".quorate", os.remove), "base": (".quorate", os.remove), "log": (".log", os.remove), "cut": (".log", cut)}
    nodes = {}
    for name in cases:
        cluster = make_cluster()
        cluster.environment = {"QUORATE_INJECT_BUG": name} if name.startswith("Backup") else {}
        (tmp_path / name).mkdir()
        nodes[name] = cluster.add(settings=[f"backup-to={tmp_path / name}"])
    for name, node in nodes.items():
        eventually(lambda: node.status()["backups-complete-ms"], "there is a base backup")
        node.call("SET", "k", name)
    for name, (part, damage) in cases.items():
        eventually(lambda: run("restore", tmp_path / name)[1].startswith("whole: 1 keys"), "the log is shipped")
        eventually(lambda: files(tmp_path / name, ".log")[-1].name in next((tmp_path / name).glob(".*.head")).read_text(), "the head is written")
        damage(files(tmp_path / name, part)[-1])
    # Only the head tells a successor how large the files were.
    nodes["cut"].kill()
    nodes["cut"].restart()
    for name in list(cases)[1:]:
        eventually(lambda: metrics(nodes[name]).get("quorate_backup_chain_breaks_total") == 1, f"{name}: it is noticed")
        eventually(lambda: nodes[name].status()["backups-complete-ms"] and not warnings(nodes[name]), f"{name}: it is repaired")
        assert run("restore", tmp_path / name)[1].startswith("whole: 1 keys")
    if "BREAKS ITS PROMISES" in nodes["BackupChainUnchecked"].log():
        assert nodes["BackupChainUnchecked"].status()["backups-complete-ms"] and run("restore", tmp_path / "BackupChainUnchecked")[0]


@pytest.mark.extended
def test_a_wrong_backup_key_is_refused_and_not_logged(make_cluster, tmp_path):
    (public, secret), file = KEY_PAIRS[0], tmp_path / "quorate.conf"
    file.write_text(f"backup-encrypt-to {public}\n")
    cluster = make_cluster()
    node = cluster.add("--config", str(file))
    eventually(lambda: node.call("SET", "key", 1), "the node serves")
    for value, why in [(public[:-1], "incomplete"), (secret, "secret key"), (f"# created: today\n{secret}", "secret key")]:
        with pytest.raises(ErrorReply, match=why) as refusal:
            node.call("CONFIG", "SET", "backup-encrypt-to", value)
        assert value not in str(refusal.value)

    # Earlier releases have accepted such a value, and CONFIG REWRITE has written it to the file.
    node.terminate()
    file.write_text(f"backup-encrypt-to {secret}\n")
    node.launch()
    eventually(lambda: node.call("SET", "key", 1), "the node serves")
    assert node.call("CONFIG", "GET", "backup-encrypt-to")[1].decode() == public
    assert "that is a secret key" in node.log() and secret not in node.log()

    code, text = run("server", "--config", file, "--data-dir", tmp_path / "new", "--listen", f"127.0.0.1:{next(cluster.ports)}")
    assert code and "that is a secret key" in text and secret not in text, text


@pytest.mark.extended
@pytest.mark.parametrize(("key", "advice"), [("", "has no backup-encrypt-to"), (KEY_PAIRS[0][0], "has the backup-encrypt-to of")])
def test_a_restore_points_out_the_backup_key_of_its_state(make_cluster, tmp_path, key, advice):
    saving(make_cluster([f"backup-encrypt-to={key}"]), tmp_path / "backups")
    code, text = run("restore", tmp_path / "backups", *identity(tmp_path, 0), "--data-dir", tmp_path / "new")
    assert code == 0 and advice in text, text
    assert "takes no backups until you set backup-to" in text


def test_other_keys_begin_a_base_backup_and_so_does_a_command(make_cluster, tmp_path):
    cluster, place = make_cluster(), tmp_path / "backups"
    (node,) = saving(cluster, place)
    for number in (0, 1):
        node.call("CONFIG", "SET", "backup-encrypt-to", KEY_PAIRS[number][0])
        node.call("SET", number, 1)
        ship(node)
        assert run("restore", place, *identity(tmp_path, number))[1].startswith(f"whole: {number + 1} keys")
    code, text = run("restore", place, "--verify", *identity(tmp_path, 1))
    assert code and "cannot be restored: from" in text and "no key in" in text, text
    assert run("restore", place, "--verify", *identity(tmp_path, 0), *identity(tmp_path, 1))[0] == 0
    # A node that starts knows the keys of the newest base backup.
    node.terminate()
    ship(node.restart())
    assert len(files(place, ".quorate")) == 3
    assert node.call("QUORATE", "BACKUP", "NOW") == "OK"
    eventually(lambda: len(files(place, ".quorate")) == 4, "there is a new base backup")
    ship(node)
    assert len(files(place, ".quorate")) == 4
    node.call("CONFIG", "SET", "backup-to", "")
    with pytest.raises(ErrorReply, match="backup-to is not set"):
        node.call("QUORATE", "BACKUP", "NOW")


def test_a_location_with_several_clusters_lists_them(make_cluster, tmp_path):
    place, numbers = tmp_path / "backups", []
    for count in (1, 2):
        (node,) = make_cluster().start(1).nodes
        node.call("MSET", *(word for n in range(count) for word in (n, n)))
        assert run("backup", "--addr", f"127.0.0.1:{node.port}", "--to", place)[0] == 0
        numbers.append(node.status()["cluster"])
    code, text = run("restore", place)
    assert code and all(f"--cluster {number}" in text for number in numbers), text
    assert "whole: 1 keys" in run("restore", place, "--cluster", numbers[0])[1]
    assert "2 keys" in run("export", tmp_path / "dump.rdb", "--from", place, "--cluster", numbers[1][:12])[1]
    assert "does not name exactly one" in run("restore", place, "--cluster", "x")[1]


def test_a_node_that_is_killed_with_unshipped_entries_leaves_no_gap(make_cluster, tmp_path):
    cluster, place = make_cluster(["segment-size=1mb", "snapshot-log-size=1mb", "log-keep-size=0"]), tmp_path / "backups"
    nodes = saving(cluster, place, 3)
    leader = cluster.leader()
    shipper = eventually(lambda: next((node for node in cluster.others(leader) if node.status()["backups-complete-ms"]), None), "a follower ships")
    (successor,) = cluster.others(leader, shipper)
    # It stands still, and then dies: meanwhile the others write snapshots that would let them purge the log.
    shipper.stop()
    for n in range(12):
        leader.call("SET", n % 2, os.urandom(400_000))
    shipper.kill()
    ship(leader, successor)
    code, text = run("restore", place, "--verify")
    assert code == 0 and len(files(place, ".quorate")) == 1, text
    # A drained node hands the backups over.
    shipper.restart()
    cluster.wait_voters(3)
    first = min(cluster.others(cluster.leader()), key=lambda node: node.number)
    eventually(lambda: first.call("QUORATE", "NODE", "DRAIN", first.number), "it is drained")
    ship(*(node for node in nodes if node is not first))


def ms(text):
    return datetime.fromisoformat(text.removesuffix(" UTC") + "+00:00").timestamp() * 1000


@pytest.mark.extended_except("1")
@pytest.mark.parametrize("shards", [1, 4])
def test_a_damaged_location_gives_the_state_that_it_claims_or_names_what_is_missing(make_cluster, tmp_path, long, shards):
    whole, key = tmp_path / "whole", identity(tmp_path, 0)
    (node,) = saving(make_cluster([f"shards={shards}", f"backup-encrypt-to={KEY_PAIRS[0][0]}"]), whole)
    moments = []
    for step in range(1, 6):
        node.call("MSET", *(word for n in range(KEYS_PER_STEP) for word in (f"{step}:{n}", n)))
        moments.append((now(), step * KEYS_PER_STEP))
        if step == 3:
            node.call("QUORATE", "BACKUP", "NOW")
            eventually(lambda: len(files(whole, ".quorate")) == 2, "there is a second base backup")
        ship(node)
    assert run("backup", "--addr", f"127.0.0.1:{node.port}", "--to", tmp_path / "foreign", "--encrypt-to", KEY_PAIRS[1][0])[0] == 0
    foreign = files(tmp_path / "foreign", ".quorate")[0].read_bytes()
    eventually(lambda: files(whole, ".log")[-1].name in next(whole.glob(".*.head")).read_text(), "the head is written")
    node.kill()
    assert run("restore", whole, "--verify", *key)[0] == 0

    outcomes = set()
    for seed in range(200 if long else 8):
        chance, place = random.Random(seed), shutil.copytree(whole, tmp_path / f"damaged{seed}")
        for path in chance.sample(files(place, ".age") + files(place, ".mark"), chance.choice([1, 1, 2])):
            content = path.read_bytes()
            damaged = chance.choice([None, content[: chance.randrange(len(content) + 1)], foreign])
            path.unlink() if damaged is None else path.write_bytes(damaged)
        verdict, report = run("restore", place, "--verify", *key)
        gaps = [(ms(begin), ms(end) if end != "the end" else float("inf")) for begin, end in re.findall(r"from (.{27}) to (the end|.{27}):", report)]
        assert verdict or not gaps, report
        for moment, keys in [*chance.sample(moments, 2), (None, moments[-1][1])]:
            code, text = run("restore", place, *key, *(["--time", moment] if moment else []))
            story = f"seed {seed}, {moment}:\n{text}\n{report}"
            outcomes.add(code)
            if code == 0:
                assert f"whole: {keys} keys" in text, story
            elif "reaches back to" not in text:
                assert re.search(r"lacks the entries \d+|\.age(:| is missing)|holds no backup", text), story
                at = ms(moment) if moment else float("inf")
                assert verdict and (not re.search("whole:|partial:", report) or any(begin <= at <= end for begin, end in gaps)), story
        shutil.rmtree(place)
    assert outcomes == {0, 1}


@pytest.mark.separate_logs
def test_a_moment_in_a_gap_of_shard_0_is_refused_although_no_log_follows(make_cluster, tmp_path):
    place = tmp_path / "backups"
    (node,) = saving(make_cluster(["shards=2"]), place)
    node.call("MSET", *(word for n in range(KEYS_PER_STEP) for word in (n, n)))
    moment = now()
    node.call("QUORATE", "BACKUP", "NOW")
    eventually(lambda: len(files(place, ".mark")) == 2, "there is a second base backup")
    node.kill()
    for path in [*place.glob(".*.head"), *(path for path in files(place, ".log") if "shard" not in path.name)]:
        path.unlink()
    code, text = run("restore", place, "--time", moment)
    assert code and "lacks the entries" in text or f"whole: {KEYS_PER_STEP} keys" in text, text
    assert "cannot be restored" in run("restore", place, "--verify")[1]


def test_deletions_are_listed_on_both_sides_of_a_gap_and_a_truncated_log_is_one(make_cluster, tmp_path):
    (node,) = make_cluster(["shards=1"]).start(1).nodes
    place, cluster = tmp_path / "backups", node.status()["cluster"]
    place.mkdir()
    for second in (0, 1):
        # Files without compression, as 9da9938 wrote them. They can end between two entries.
        with node.connect() as connection:
            offer = connection.call("QUORATE", "BACKUP", "BEGIN")
            index, term = (offer[offer.index(name) + 1] for name in (b"index", b"term"))
            (place / f"2026-01-01-00-00-0{second}.{cluster}.{index}-{term}.quorate").write_bytes(read_on(connection))
        node.call("MSET", *(word for n in range(20) for word in (n, n)))
        node.call("FLUSHALL")
        entries = node.call("QUORATE", "BACKUP", "LOG", index, term)
        node.call("SET", "cut off", 1)
        (place / f"2026-01-01-00-00-0{second}.{cluster}.{index + 1}-{node.digest()[0]}-{term}.log").write_bytes(b"QUORLOG\x01" + entries)
    code, text = run("restore", place, "--deletions")
    assert code and text.count("FLUSHALL") == 2 and text.count("cannot be restored: from") == 2, text
    code, text = run("restore", place)
    assert code and "lacks entries that it names" in text, text
    assert run("restore", place, "--time", re.search("--time '(.*)'", text)[1])[0] == 0
    code, text = run("restore", place, environment={"QUORATE_INJECT_BUG": "LogFileEndUnchecked"})
    assert code == 0 or "BREAKS ITS PROMISES" not in text
