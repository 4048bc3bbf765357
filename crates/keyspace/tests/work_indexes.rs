//! The indexes that avoid unrelated work skip no client that can be served, and no job (R216).
//!
//! The second replica of a [`Pair`] is restored after each entry. It has no baseline of a queue, and so looks
//! up all awaited jobs.

use quorate_data::random::Random;

use crate::waiting::{Pair, seen};

/// Adds enough awaited jobs that the queue gets a baseline. Nothing finishes them.
fn await_many_jobs(pair: &mut Pair) {
    let ids = Vec::from_iter((0..20).map(|n| format!("idle{n}")));
    let adds = Vec::from_iter(ids.iter().map(|id| format!("QADD q x ID {id} DELAY 100000000")));
    pair.run("producer", &format!("EXEC: {}", adds.join("; ")));
    assert_eq!(pair.run("idle", &format!("QWAIT q 0 {}", ids.join(" "))), []);
    pair.run("producer", "QSET q TRIES 2 KEEP 3 RETAIN 3000");
}

/// A name, a generated ID or a UID. The last two are those of recent jobs.
fn random_id(random: &mut Random, last_number: u64) -> String {
    let number = last_number.saturating_sub(random.below(6));
    match random.below(4) {
        0 => number.to_string(),
        1 => format!("quorate:job:{number}"),
        _ => format!("job{}", random.below(4)),
    }
}

#[test]
fn a_replica_without_a_baseline_serves_the_same_clients() {
    let (mut pair, mut random) = (Pair::new(), Random::new(1));
    await_many_jobs(&mut pair);
    let (mut last_number, mut token, mut served) = (20, 0, 0);

    for _ in 0..400 {
        let mut lines = Vec::new();
        for _ in 0..=random.below(3) {
            let id = random_id(&mut random, last_number);
            lines.push(match random.below(16) {
                0..=1 => ("producer", "QADD q x WITHUID".to_owned()),
                2..=3 => ("producer", format!("QADD q x ID {id} WITHIN 5000 WITHUID")),
                4..=8 => ("waiter", format!("QWAIT q 0 {id}")),
                9..=10 => ("worker", "QPOP q 1000".to_owned()),
                11 => ("admin", format!("QACK q {token}")),
                12 => ("admin", format!("QCOMPLETE q {token} result")),
                13 => ("admin", format!("QJOB ABORT q {id}")),
                14 => ("admin", format!("QJOB RETRY q {id}")),
                _ => ("admin", "EXEC: RENAME q other; RENAME other q".to_owned()),
            });
        }

        pair.time_ms += random.below(300);
        let blocked = pair.keyspace.blocked_count();
        let replies =
            pair.batch(&Vec::from_iter(lines.iter().map(|(client, line)| (*client, line.as_str()))));
        served += blocked.saturating_sub(pair.keyspace.blocked_count());

        for (client, reply) in &replies {
            let uid = reply.split_once("quorate:job:").filter(|_| client == "producer");
            let digits = |text: &str| text.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok();
            last_number = last_number.max(uid.and_then(|(_, rest)| digits(rest)).unwrap_or(0));
            // Only claims take tokens here.
            token += u64::from(client == "worker" && reply.contains('x'));
        }
    }
    assert!(served > 20 && last_number > 80, "{served} clients were served, {last_number} jobs added");
}

fn add_await_and_cancel_in_one_entry() {
    let mut pair = Pair::new();
    await_many_jobs(&mut pair);
    let replies = pair.batch(&[("a", "QADD q x ID job"), ("b", "QWAIT q 0 job"), ("a", "QJOB CANCEL q job")]);
    assert!(replies.iter().any(|(client, reply)| client == "b" && reply.contains("job")), "{replies:?}");
}

#[test]
fn a_job_that_exists_only_within_an_entry_ends_its_wait() {
    add_await_and_cancel_in_one_entry();
}

#[test]
fn dead_jobs_are_listed_in_order_among_many_others() {
    let mut pair = Pair::new();
    // They fail in another order than that of their numbers.
    let within_ms = |n: u64| if n % 10 == 2 { 1000 - n } else { 100_000 };
    let adds = Vec::from_iter((1..=40).map(|n| format!("QADD q x ID job{n}. WITHIN {}", within_ms(n))));
    pair.run("producer", &format!("EXEC: {}", adds.join("; ")));
    pair.time_ms += 2000;

    for (options, expected) in [("0", &[2, 12, 22, 32][..]), ("0 COUNT 2", &[2, 12]), ("13", &[22, 32])] {
        let (_, reply) = pair.run("admin", &format!("QINFO q LIST dead {options}")).remove(0);
        let mut listed = Vec::from_iter((1..=40).filter(|n| reply.contains(&format!("job{n}."))));
        listed.sort_by_key(|n| reply.find(&format!("job{n}.")));
        assert_eq!(listed, expected, "{reply}");
    }
}

fn serve_readers_of_two_groups() {
    let mut pair = Pair::new();
    pair.batch(&[("admin", "XGROUP CREATE s g $ MKSTREAM"), ("admin", "XGROUP CREATE s h $")]);
    for client in ["g1", "h1", "g2", "g3", "g4", "h2", "h3"] {
        let line = format!("XREADGROUP GROUP {} {client} COUNT 1 BLOCK 0 STREAMS s >", &client[..1]);
        assert_eq!(pair.run(client, &line), seen(&[]));
    }
    let mut served =
        |line: &str| Vec::from_iter(pair.run("admin", line).into_iter().skip(1).map(|(client, _)| client));

    assert_eq!(served("EXEC: XADD s * f 1; XADD s * f 2"), ["g1", "h1", "g2", "h2"]);
    assert_eq!(served("XGROUP DESTROY s g"), ["g3", "g4"], "each gets an error");
    assert_eq!(served("XADD s * f 3"), ["h3"]);
}

#[test]
fn group_readers_are_served_in_arrival_order() {
    serve_readers_of_two_groups();
}

#[cfg(feature = "injected")]
#[test]
fn skipped_clients_are_caught() {
    use quorate_inject::{Bug, inject};

    let checks: [(Bug, fn()); 2] = [
        (Bug::NewWaiterUnchecked, add_await_and_cancel_in_one_entry),
        (Bug::OneGroupReaderServed, serve_readers_of_two_groups),
    ];
    for (bug, check) in checks {
        let _injected = inject(Some(bug));
        assert!(std::panic::catch_unwind(check).is_err(), "{bug:?}");
    }
}
