//! The production code as a cluster under faults, reproducible from seeds.

use std::time::Duration;

use quorate_resp::Value;
use quorate_sim::history::{self, Action, Op};
use quorate_sim::{DiskProfile, Settings, SimCluster};

use crate::simulation::{FaultKind, LEASES, Plan, REGISTERS, Report, log_if_asked};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The seeds of a test: QUORATE_SIM_SEEDS says how many instead of `default`, QUORATE_SIM_SEED which one
/// alone.
fn seeds(default: u64) -> std::ops::Range<u64> {
    match (number("QUORATE_SIM_SEED"), number("QUORATE_SIM_SEEDS")) {
        (Some(seed), _) => seed..seed + 1,
        (None, many) => 0..many.unwrap_or(default),
    }
}

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

fn simulate_seeds(default: u64, plan: impl Fn(u64) -> Plan) {
    simulate_chosen_seeds(default, |n| n, plan);
}

#[allow(clippy::print_stderr, reason = "what a run was like")]
fn simulate_chosen_seeds(default: u64, nth_seed: impl Fn(u64) -> u64, plan: impl Fn(u64) -> Plan) {
    let (mut total, mut slowest) = ([0; 4], Duration::ZERO);
    let mut simulated = Duration::ZERO;
    let plans = match number("QUORATE_SIM_SEED") {
        // The seed that a failure has named.
        Some(seed) => vec![plan(seed)],
        None => seeds(default).map(nth_seed).map(plan).collect(),
    };
    for plan in plans {
        let Report { commands, acknowledged, not_applied, unknown, recovery, simulated: time, .. } =
            crate::simulation::run(plan);
        for (sum, n) in total.iter_mut().zip([commands, acknowledged, not_applied, unknown]) {
            *sum += n;
        }
        simulated += time;
        slowest = slowest.max(recovery);
    }
    let [commands, acknowledged, not_applied, unknown] = total;
    eprintln!(
        "{simulated:?} simulated; {commands} commands, {acknowledged} acknowledged, {not_applied} not \
         applied, {unknown} unknown; slowest recovery {slowest:?}"
    );
    let alone = std::env::var_os("QUORATE_SIM_SEED").is_some();
    assert!(alone || acknowledged * 2 > commands, "a cluster that answers little proves little");
}

#[test]
fn three_nodes_serve() {
    log_if_asked();
    let mut c = SimCluster::new(1, 3);
    let mut clients: Vec<_> = c.numbers().map(|n| c.connect(n)).collect();
    for n in 0..3 {
        let key = format!("key{n}");
        let reply = c.call(&mut clients[n], &[b"SET", key.as_bytes(), b"v"], SECOND).unwrap();
        assert_eq!(reply, Value::Simple("OK".into()));
        for client in &mut clients {
            assert_eq!(c.call(client, &[b"GET", key.as_bytes()], SECOND).unwrap(), Value::Bulk(b"v".into()));
        }
    }
    assert!(c.wait_until_equal_digests(SECOND), "{}", c.describe());
    assert!(c.digests().iter().all(|d| d.1 > 3));
}

#[test]
fn nodes_that_start_together_form_a_cluster() {
    log_if_asked();
    for seed in seeds(8) {
        let mut c = SimCluster::down(seed, 3, Settings::default());
        for n in c.numbers() {
            c.start(n);
            let pause = c.world().rng().u32(..12) * (MS / 4);
            c.run_for(pause);
        }
        c.wait_until_all_vote(10 * SECOND);
    }
}

#[test]
fn same_seed_same_history() {
    let run = |seed| crate::simulation::run(Plan { duration: 4 * SECOND, ..Plan::everything(seed) });
    let first = run(5);
    assert!(first.acknowledged > 100, "{}", first.acknowledged);
    let second = run(5);
    for (a, b) in first.history.lines().zip(second.history.lines()) {
        assert_eq!(a, b, "the first difference");
    }
    assert_eq!(first, second);
    let other = run(6);
    assert!(other.trace_digest != first.trace_digest && other.history != first.history);
}

/// Every fifth seed. The others are an extended test.
#[test]
fn no_lost_ack() {
    simulate_chosen_seeds(6, |n| 5 * n, Plan::everything);
}

#[test]
#[ignore = "extended"]
fn no_lost_ack_with_the_other_seeds() {
    simulate_chosen_seeds(24, |n| n + n / 4 + 1, Plan::everything);
}

/// Short and long simulation runs on 1 to 7 nodes. `make sim` and `make storms` execute many more of these.
#[test]
fn no_promise_is_broken() {
    // Seed 4 has `everysec`, 6 has the load and faults for stale reads in a growing cluster, and 8 has three
    // shards.
    simulate_chosen_seeds(3, |n| 4 + 2 * n, Plan::drawn);
}

/// The default layout of shards, which none of the seeds above draws. The operator also requests separate
/// logs.
#[test]
fn no_promise_is_broken_when_shards_share_a_log() {
    // Seed 3 has `everysec` and early requests. Seed 20 has `always`, and keeps one log for two thirds of the
    // run.
    simulate_chosen_seeds(
        2,
        |n| 3 + 17 * n,
        |seed| Plan { shards: 3, shares_log: true, ..Plan::everything(seed) },
    );
}

/// With three logs, while slots migrate. The clocks are right, so expiry times are checked too.
#[test]
fn searches_see_every_acknowledged_write() {
    search_under_faults(seeds(3).filter(|seed| seed % 3 == 2));
}

#[test]
#[ignore = "extended"]
fn searches_see_every_acknowledged_write_without_a_migration() {
    search_under_faults(seeds(3).filter(|seed| seed % 3 != 2));
}

fn search_under_faults(chosen: impl Iterator<Item = u64>) {
    let faults = [FaultKind::CrashLeader, FaultKind::Crash, FaultKind::IsolateLeader, FaultKind::Transfer];
    for seed in chosen {
        let (shards, grows) = [(1, false), (3, false), (3, true)][seed as usize % 3];
        // These seeds begin with the newest version, and have enough memory and an operator who moves slots.
        let plan =
            Plan { shards, grows, faults: faults.to_vec(), searches: true, ..Plan::everything(84 * seed) };
        let [sent, succeeded] = crate::simulation::run(plan).searches;
        assert!(
            succeeded >= 30 && 2 * succeeded > sent,
            "seed {seed}: {succeeded} of {sent} searches succeeded"
        );
    }
}

/// The workload's commands succeed and find data for each type. Checking only errors and empty replies would
/// prove little.
#[test]
#[ignore = "extended"]
fn simulation_runs_reach_every_type() {
    let report =
        crate::simulation::run(Plan { faults: Vec::new(), duration: 8 * SECOND, ..Plan::everything(0) });
    let counters =
        ["c", "ch", "cz", "cb", "cl", "cs", "cf", "ct"].map(|place| format!(": Increment {place}:0 -> "));
    let registers = ["rh", "rz", "rb", "rs", "rx", "rt"].map(|place| format!(": Read {place}:1 -> "));
    let cells = ["ms", "mh", "mz", "mb"].map(|place| format!(": Look {place}:0/"));
    let pushes = ["Plainly", "Script", "Transaction"].map(|how| format!("how: {how} }} q"));
    let pops = ["qf", "qm", "qz"].map(|place| format!("ms), from_right: false }} {place}:"));
    let others = [
        ": Put(",
        ": PutIfEmpty(",
        ": Take ",
        ": Swap(",
        ": Move { wait: Some(",
        ": Move { wait: None }",
        ": Add(",
        ": Deliver { wait: Some(",
        ": Deliver { wait: None }",
        ": Acknowledge {",
        ": Claim x:",
        ": Follow {",
        ": Sample(",
        ": Estimate ",
        ": LoadFunctions ",
        ": Effect(",
        " qs:",
    ];
    let others = others.map(str::to_owned);
    for what in counters.iter().chain(&registers).chain(&cells).chain(&pushes).chain(&pops).chain(&others) {
        let lines = report.history.lines().filter(|line| line.contains(what));
        let found =
            lines.filter(|line| !line.ends_with("-> Null") && !line.ends_with("-> NullArray")).count();
        assert!(found > 1, "{what}: {found}");
    }
    let [guests, users] = report.beside;
    assert!(guests > 500 && users > 50, "guests were answered {guests} times, users {users} times");
}

/// 43: a snapshot that did not fit on the disk was renamed into place. 50: a membership change that lost its
/// leader never completed. 147: pending retries kept a node busy for as long as there was no leader.
#[test]
fn seeds_that_found_bugs() {
    for seed in [43, 50, 147] {
        crate::simulation::run(Plan::drawn(seed).of_strings());
    }
}

/// A command meets one lock after another, and quorum is lost while it is retried.
#[test]
fn a_command_that_meets_another_lock_has_no_new_timeout() {
    crate::simulation::run(Plan::drawn(8422));
}

#[test]
#[ignore = "extended"]
fn no_promise_is_broken_with_the_other_seeds() {
    let others = || (0..).filter(|seed| ![4, 6, 8].contains(seed));
    simulate_chosen_seeds(9, |n| others().nth(n as usize).expect("seeds do not end"), Plan::drawn);
}

#[test]
#[ignore = "extended"]
fn no_lost_ack_with_five_nodes() {
    simulate_seeds(3, |seed| Plan { nodes: 5, ..Plan::everything(seed) });
}

#[test]
#[ignore = "extended"]
fn registers_are_linearizable() {
    simulate_seeds(6, |seed| Plan {
        faults: LEASES.to_vec(),
        everysec: false,
        load: REGISTERS,
        ..Plan::everything(seed)
    });
}

/// How a leader is lost.
#[derive(Debug, Clone, Copy)]
enum Loss {
    Killed,
    WithoutPower,
    CutOff,
    Stopped,
}

/// `fast-failover`, and R15: clients of the other nodes see a pause, and no error.
#[test]
fn losing_the_leader_is_a_pause_of_less_than_a_second() {
    log_if_asked();
    for seed in seeds(4) {
        for loss in [Loss::Killed, Loss::WithoutPower, Loss::CutOff, Loss::Stopped] {
            let mut c = SimCluster::new(seed, 3);
            let leader = c.leader().unwrap();
            let mut client = c.connect(leader % 3 + 1);
            let mut count = 0;
            let mut increment = |c: &mut SimCluster| {
                count += 1;
                let reply = c.call(&mut client, &[b"INCR", b"counter"], 5 * SECOND).unwrap();
                assert_eq!(reply, Value::Int(count), "seed {seed}, the leader is {loss:?}");
            };
            for _ in 0..20 + seed {
                increment(&mut c);
            }
            let machine = c.machine(leader);
            let others: Vec<_> = c.numbers().filter(|n| *n != leader).map(|n| c.machine(n)).collect();
            match loss {
                Loss::Killed => c.crash(leader),
                Loss::WithoutPower => c.power_loss(leader),
                Loss::CutOff => c.world().network().partition(&[machine], &others),
                Loss::Stopped => c.world().pause(machine),
            }
            let lost = c.now();
            increment(&mut c);
            let pause = c.now() - lost;
            assert!(pause < SECOND, "writes stopped for {pause:?}, seed {seed}, the leader is {loss:?}");
            (0..20).for_each(|_| increment(&mut c));
        }
    }
}

/// Restarted voters have forgotten that they granted the leader lease (R3).
#[test]
fn restarted_voters_do_not_break_the_lease_of_the_leader() {
    log_if_asked();
    for seed in seeds(8) {
        let mut c = SimCluster::new(seed, 3);
        let leader = c.leader().unwrap();
        let others: Vec<usize> = c.numbers().filter(|n| *n != leader).collect();
        let mut reader = c.connect(leader);
        c.call(&mut reader, &[b"SET", b"register", b"1"], SECOND).unwrap();
        let moment = c.world().rng().u32(..40) * MS;
        c.run_for(moment);

        let machines: Vec<_> = others.iter().map(|n| c.machine(*n)).collect();
        let machine = c.machine(leader);
        c.world().network().partition(&[machine], &machines);
        // The slowest clock that is allowed on the leader, the fastest on the voters.
        c.world().set_drift(machine, -24_000);
        for n in &others {
            c.restart(*n);
            let voter = c.machine(*n);
            c.world().set_drift(voter, 24_000);
        }
        let begin = c.now();
        let (mut ops, mut writer, mut answered) = (vec![write(1, Duration::ZERO, begin)], None, None);
        let mut asked = c.now();
        reader.send(&[b"GET", b"register"]);
        while answered.is_none_or(|time| c.now() < time + 300 * MS) {
            c.run_for(MS / 4);
            assert!(c.now() < begin + 3 * SECOND, "no new leader, seed {seed}");
            if let Some(reply) = reader.reply() {
                if reply.as_error().is_none() {
                    let value = reply.as_str().map(|text| text.parse().unwrap());
                    ops.push(Op { begin: asked, end: Some(c.now()), action: Action::Read(value) });
                }
                asked = c.now();
                reader.send(&[b"GET", b"register"]);
            }
            let client = writer.get_or_insert_with(|| c.connect(others[0]));
            if client.ended().is_some() {
                writer = None;
            } else if let Some(reply) = client.reply() {
                match reply.as_error() {
                    None => answered = Some(c.now()),
                    Some(error) => assert!(error.starts_with("LOADING "), "{error}"),
                }
            } else if client.is_connected() && client.in_flight() == 0 && answered.is_none() {
                client.send(&[b"SET", b"register", b"2"]);
            }
        }
        let under_lease = ops.len() - 1;
        assert!(under_lease > 50, "{under_lease} reads while cut off: was there a lease at all? seed {seed}");
        ops.push(write(2, begin, answered.unwrap()));
        if let Err(why) = history::check_register(&ops) {
            panic!("seed {seed}: {why}");
        }
    }
}

fn write(value: u64, begin: Duration, end: Duration) -> Op {
    Op { begin, end: Some(end), action: Action::Write(value) }
}

#[test]
fn a_node_that_was_away_catches_up_by_a_snapshot() {
    log_if_asked();
    let small = Settings::default().with("snapshot-log-size", "1mb").with("log-keep-size", "0");
    let mut c = SimCluster::with(5, 3, small);
    let leader = c.leader().unwrap();
    let away = leader % 3 + 1;
    let mut client = c.connect(leader);
    let value = vec![b'x'; 30_000];
    c.crash(away);
    for i in 0..150 {
        let key = format!("key{i}");
        let reply = c.call(&mut client, &[b"SET", key.as_bytes(), &value], SECOND).unwrap();
        assert_eq!(reply.as_str(), Some("OK"));
    }
    c.run_for(SECOND);
    assert!(c.stats(leader).unwrap().snapshots > 0);
    c.start(away);
    assert!(c.wait_until_equal_digests(10 * SECOND), "{}", c.describe());
    assert_eq!(c.stats(away).unwrap().installs, 1);
    let mut client = c.connect(away);
    assert_eq!(c.call(&mut client, &[b"GET", b"key149"], SECOND).unwrap().as_bytes(), Some(&value[..]));
    // And it goes on from there, also after a further start.
    c.restart(away);
    assert!(c.wait_until_equal_digests(10 * SECOND), "{}", c.describe());
}

/// Its log may still end where it did before the snapshot.
#[test]
fn a_node_that_dies_right_behind_a_snapshot_is_no_older_copy() {
    log_if_asked();
    for seed in seeds(4) {
        let small = Settings::default().with("snapshot-log-size", "1mb").with("log-keep-size", "0");
        let mut c = SimCluster::with(seed, 3, small.with("shard-logs", "separate").with("shards", "2"));
        c.run_for(3 * SECOND);
        let leader = c.numbers().find(|n| c.shards(*n)[1].0.is_leader).unwrap();
        let away = c.numbers().find(|n| *n != leader && Some(*n) != c.leader()).unwrap();
        let (id, machine, mut client) = (c.member_id(away).unwrap(), c.machine(away), c.connect(leader));
        c.crash(away);
        for i in 0..300 {
            c.call(&mut client, &[b"SET", format!("key{i}").as_bytes(), &vec![b'x'; 30_000]], SECOND)
                .unwrap();
        }
        c.run_for(3 * SECOND);
        let has_it = |c: &SimCluster| {
            let view = &c.shards(leader)[1].0;
            view.matched[&id] >= view.purged
        };
        assert!(!has_it(&c));
        c.world()
            .disk(machine)
            .set_profile(DiskProfile { sync: 10 * MS..=20 * MS, ..DiskProfile::default() });
        c.start(away);
        assert!(c.run_until(has_it, 10 * SECOND), "{}", c.describe());
        c.power_loss(away);
        c.start(away);
        let is_back = |c: &SimCluster| c.view(away).is_some() && c.not_ready(away).is_none();
        assert!(c.run_until(is_back, 10 * SECOND), "{}", c.describe());
        let info = c.call(&mut client, &[b"INFO", b"replication"], SECOND).unwrap();
        assert_eq!(info.as_str().unwrap().lines().find(|line| line.contains("comes back with less")), None);
        assert!(c.run_until(|c| c.trusts_its_log(away), 10 * SECOND), "{}", c.describe());
    }
}

/// A node whose snapshots are missing cannot rebuild its state from its own log (R142).
#[test]
fn a_node_without_its_snapshots_fetches_one() {
    log_if_asked();
    let small = Settings::default().with("snapshot-log-size", "1mb").with("log-keep-size", "0");
    let mut c = SimCluster::with(8, 3, small);
    let leader = c.leader().unwrap();
    let mut client = c.connect(leader);
    for _ in 0..100 {
        c.call(&mut client, &[b"SET", b"k", &[b'x'; 30_000]], SECOND).unwrap();
    }
    let robbed = leader % 3 + 1;
    let has_given_up = |c: &SimCluster| c.view(robbed).is_some_and(|view| view.purged > 0);
    assert!(c.run_until(has_given_up, 5 * SECOND), "{}", c.describe());
    c.run_for(SECOND);
    c.crash(robbed);
    let machine = c.machine(robbed);
    c.world().disk(machine).clear("data/snapshots").unwrap();
    c.start(robbed);
    c.run_for(SECOND);
    let mut client = c.connect(robbed);
    assert_eq!(c.call(&mut client, &[b"STRLEN", b"k"], SECOND).unwrap().as_int(), Some(30_000));
    c.check_contents();
}

/// A planned stop hands over leadership (R19) and leaves a log that needs no repair.
#[test]
fn a_rolling_restart_loses_nothing() {
    log_if_asked();
    let mut c = SimCluster::new(6, 3);
    let mut count = 0;
    for n in [1, 2, 3] {
        let mut client = c.connect(n % 3 + 1);
        let mut increment = |c: &mut SimCluster| {
            count += 1;
            assert_eq!(c.call(&mut client, &[b"INCR", b"counter"], 5 * SECOND).unwrap(), Value::Int(count));
        };
        increment(&mut c);
        c.stop(n);
        while c.is_running(n) {
            increment(&mut c);
            assert!(c.now() < 60 * SECOND, "node {n} does not stop");
        }
        let exit = c.exit(n);
        assert!(matches!(exit, Some(Ok(()))), "node {n}: {exit:?}");
        increment(&mut c);
        c.start(n);
        assert!(c.wait_until_equal_digests(5 * SECOND), "{}", c.describe());
    }
}

/// All nodes stop and restart at other addresses, with their data directories.
#[test]
fn members_that_have_all_moved_find_each_other() {
    log_if_asked();
    for seed in 0..3 {
        let mut c = SimCluster::new(seed, 3);
        let mut client = c.connect(1);
        c.call(&mut client, &[b"SET", b"before", b"1"], 5 * SECOND).expect("an answer");
        c.numbers().for_each(|n| c.crash(n));
        c.numbers().for_each(|n| c.move_bus(n, 10));
        (1..=2).for_each(|n| c.start(n));
        if seed > 0 {
            // The last one comes when the others have a leader, which does not miss it.
            let leads = |c: &SimCluster| (1..=2).any(|n| c.view(n).is_some_and(|view| view.is_leader));
            assert!(c.run_until(leads, 10 * SECOND), "{}", c.describe());
        }
        c.start(3);
        c.wait_until_all_vote(10 * SECOND);
        let mut client = c.connect(2);
        let reply = c.call(&mut client, &[b"GET", b"before"], 5 * SECOND).expect("an answer");
        assert_eq!(reply.as_str(), Some("1"));
        // From then on the membership says where they are.
        let is_reported =
            |c: &SimCluster| c.view(1).is_some_and(|v| v.members.values().all(|m| m.bus.ends_with(":16389")));
        assert!(c.run_until(is_reported, 10 * SECOND), "{}", c.describe());
    }
}
