//! Seeded histories of three to five regions with partitions, skewed clocks and restarts.

use quorate_keyspace::Random;
use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::regions::Change;

use super::group::{Group, NAMES, assert_same, contents};
use crate::families::lines::Lines;
use crate::replica::Replica;

/// `QUORATE_REGION_SEEDS` raises the number of seeds.
pub(super) fn seeds(default: u64) -> std::ops::Range<u64> {
    0..std::env::var("QUORATE_REGION_SEEDS").map_or(default, |count| count.parse().unwrap())
}

/// Names the seed of a history that fails.
struct Seed(u64);

impl Drop for Seed {
    #[allow(clippy::print_stderr, reason = "part of a test failure")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {}", self.0);
        }
    }
}

/// Calls `write` between exchanges and faults, and then lets the regions converge.
pub(super) fn disturb(
    seed: u64,
    steps: usize,
    mut write: impl FnMut(&mut Group, usize, &mut Random),
) -> Group {
    let (mut random, count) = (Random::new(seed), 3 + seed as usize % 3);
    let mut group = Group::new(count);
    group.history_bytes_max = [1, 3000, 1 << 30][random.below(3) as usize];
    for region in &mut group.regions {
        region.skew_ms = [0, 0, 37, 450, 2600][random.below(5) as usize];
    }
    for _ in 0..steps {
        let [r, other] = [(); 2].map(|()| random.below(count as u64) as usize);
        match random.below(200) {
            0 => group.isolate(r),
            1..3 if r != other => group.cut(r, other),
            3 => group.heal(),
            4..6 => group.restart(r),
            6..8 => group.pass(2500, 500),
            8..20 => group.now_ms += random.below(200),
            20..80 => group.exchange(r),
            _ => write(&mut group, r, &mut random),
        }
    }
    group.heal();
    group.settle();
    group.check_converged();
    group
}

/// A command whose effect is the command itself, whatever its key holds.
fn blind_write(random: &mut Random) -> String {
    let (key, n, member) = (random.below(4), random.below(1000), random.below(4));
    match random.below(19) {
        0 => format!("SET n{key} {n}"),
        1..4 => format!("INCRBY n{key} {n}"),
        4 => format!("DEL {}{key}", ["n", "h", "s", "z", "l", "t"][random.below(6) as usize]),
        5 => format!("MSET n{key} {n} n{member} {n}"),
        6 => format!("HSET h{key} {member} {n}"),
        7 => format!("HINCRBY h{key} {member} {n}"),
        8 => format!("HDEL h{key} {member}"),
        9 => format!("SADD s{key} {member}"),
        10 => format!("SREM s{key} {member}"),
        11 => format!("ZINCRBY z{key} {n} {member}; INCR n{key}"),
        12 => format!("ZADD z{key} {n} {member}"),
        13 => format!("{}PUSH l{key} {n}", ["L", "R"][member as usize % 2]),
        14 => format!("SETBIT t{key} {n} {}", member % 2),
        15 => format!(r#"JSON.MERGE j{key} $ {{"o{member}":{{"m{}":{n}}}}}"#, n % 3),
        16 => format!(r#"JSON.MERGE j{key} $ {{"a{member}":[]}}; JSON.ARRAPPEND j{key} $.a{member} {n}"#),
        17 => format!("BF.INSERT b{key} CAPACITY 2 ITEMS {n}"),
        _ => format!("APPEND t{key} {n}"),
    }
}

#[test]
pub(crate) fn keys_hold_what_one_server_holds_after_all_writes_in_timestamp_order() {
    for seed in seeds(6) {
        let (_seed, mut writes) = (Seed(seed), Vec::new());
        let group = disturb(seed, 900, |group, r, random| {
            let lines = blind_write(random);
            let reply = group.run(r, &lines);
            assert!(!reply.starts_with("-"), "{lines}: {reply}");
            writes.push((group.regions[r].leader.time_ms, group.regions[r].state().me(), lines));
        });
        writes.sort();
        let mut server = Replica::new(0);
        writes
            .iter()
            .flat_map(|(.., lines)| lines.split("; "))
            .for_each(|line| _ = server.run_args(0, &Vec::from_iter(line.split(' ').map(str::as_bytes))));
        assert_same(&contents(&server), &contents(&group.regions[0].leader), "one server and east");
    }
}

#[test]
fn merges_and_rebuilds_are_recorded_for_search_indexes() {
    for seed in seeds(3) {
        let (_seed, mut mirror) = (Seed(seed), crate::changed_keys::Mirror::default());
        let group = disturb(seed, 600, |group, r, random| {
            mirror.check(&group.regions[0].leader.keyspace, 0);
            let ttl = ["PEXPIRE h0 300", "PERSIST h0", "HSET h0 f v"].get(random.below(10) as usize);
            group.run(r, &ttl.map_or_else(|| blind_write(random), |line| (*line).to_owned()));
        });
        mirror.check(&group.regions[0].leader.keyspace, 0);
        assert!(mirror.changes > 5 * mirror.builds);
    }
}

/// Rebuilds drop the keys that have ended. Here they are slow, and regions return one at a time.
#[test]
fn short_lived_keys_converge_through_slow_rebuilds() {
    let writes = [
        "SET nKEY 5 PX 300",
        "SET nKEY 7 EX 9",
        "INCR nKEY",
        "PEXPIRE nKEY 2000",
        "DEL nKEY",
        "RPUSH lKEY a",
        "DEL lKEY",
        "RPUSH lKEY b c; LTRIM lKEY 0 1; LPOP lKEY 2",
        "HINCRBY hKEY a 1",
        "HSET hKEY b 1; HDEL hKEY b",
        "HDEL hKEY a",
    ];
    for seed in seeds(4) {
        let (_seed, mut random, mut group) = (Seed(seed), Random::new(seed), Group::new(3));
        (group.history_bytes_max, group.inbox_len_max) =
            ([1, 2000][seed as usize % 2], 3 + seed as usize % 4);
        for isolated in [&[0, 1][..], &[2], &[random.below(3) as usize], &[]] {
            group.heal();
            isolated.iter().for_each(|r| group.isolate(*r));
            for _ in 0..20 + random.below(60) {
                for r in [0, 1, 2].repeat(2) {
                    let lines = writes[random.below(writes.len() as u64) as usize];
                    group.run(r, &lines.replace("KEY", &random.below(60).to_string()));
                }
                group.pass(500, 500);
            }
            group.restart(random.below(3) as usize);
        }
        group.pass(20_000, 500);
        group.merged("DBSIZE");
    }
}

/// An entry with a command of any family, alone or in a transaction.
fn any_command(lines: &mut Lines) -> (BatchBuilder, String) {
    let is_data = |line: &Vec<Vec<u8>>| {
        let name = line[0].to_ascii_lowercase();
        // Only the home of a stream has its capture.
        let is_capture = line.iter().any(|word| word.eq_ignore_ascii_case(b"capture"));
        !is_capture
            && !name.starts_with(b"\0")
            && !["acl", "config", "quorate"].iter().any(|other| name == other.as_bytes())
    };
    let (mut batch, count, db) =
        (BatchBuilder::new(), 1 + usize::from(lines.below(8) == 0), usize::from(lines.below(8) == 0));
    let drawn = Vec::from_iter(std::iter::repeat_with(|| lines.next()).filter(is_data).take(count));
    if count > 1 {
        batch.begin_transaction(&[], count);
    }
    for line in &drawn {
        let args = Vec::from_iter(line.iter().map(Vec::as_slice));
        if count > 1 {
            batch.step_command(db, &args);
        } else {
            batch.command(db, &args);
        }
    }
    (batch, drawn.iter().map(|line| format!("{}\n", line.join(&b' ').escape_ascii())).collect())
}

#[test]
fn commands_of_every_family_converge() {
    converge_with_every_family(1);
}

#[test]
#[ignore = "extended"]
fn commands_of_every_family_converge_with_three_seeds() {
    converge_with_every_family(3);
}

fn converge_with_every_family(default_seeds: u64) {
    for seed in seeds(default_seeds) {
        let (_seed, mut lines) = (Seed(seed), Lines::new(seed));
        disturb(seed, 1500, |group, r, _| _ = group.apply(r, any_command(&mut lines).0));
    }
}

/// With one writer at a time, the effects of a command must give exactly its result, and no conflict.
#[test]
fn effects_reproduce_commands_of_every_family() {
    for seed in seeds(2) {
        let (_seed, mut lines, mut group) = (Seed(seed), Lines::new(seed), Group::new(2));
        if seed % 2 == 0 {
            group.writers("", &[0]);
            group.settle();
        }
        for _ in 0..60 {
            let (mut recent, r) = (String::new(), if seed % 2 == 0 { 0 } else { lines.below(2) });
            for _ in 0..25 {
                let (batch, text) = any_command(&mut lines);
                recent += &text;
                group.apply(r, batch);
                group.now_ms += lines.below(40) as u64;
            }
            // The writes may serve blocked clients in the other region, whose commands come back.
            let mut sent = None;
            while let now = Some([0, 1].map(|r| group.regions[r].state().changeset_of_writes()))
                && std::mem::replace(&mut sent, now) != now
            {
                [r, 1 - r, r, 1 - r].into_iter().for_each(|r| group.exchange(r));
            }
            group.now_ms -= 1;
            group.run(r, "PING");
            let [a, b] = [0, 1].map(|r| contents(&group.regions[r].leader));
            assert_same(&a, &b, &format!("after\n{recent}the regions"));
        }
        group.merged("DBSIZE");
        assert_eq!(group.conflicts(0), [""; 0]);
    }
}

/// Each value is compared before a later command can replace it.
#[test]
fn effects_reproduce_commands_on_documents_and_filters() {
    for seed in seeds(2) {
        let (_seed, mut lines, mut group) = (Seed(seed), Lines::new(seed), Group::new(2));
        group.writers("", &[0, 1][..=seed as usize % 2]);
        group.settle();
        let is_wanted = |line: &Vec<Vec<u8>>| {
            let name = line[0].to_ascii_lowercase();
            ["json.", "bf.", "cf."].iter().any(|prefix| name.starts_with(prefix.as_bytes()))
        };
        for line in std::iter::repeat_with(|| lines.next()).filter(is_wanted).take(300) {
            group.run_args(0, &Vec::from_iter(line.iter().map(Vec::as_slice)));
            group.pass(1, 1);
            let [a, b] = [0, 1].map(|r| group.regions[r].leader.keyspace.dump(0, line.get(1)?));
            assert!(a == b, "{}", line.join(&b' ').escape_ascii());
        }
        group.merged("DBSIZE");
        assert_eq!(group.conflicts(0), [""; 0]);
    }
}

/// A command on a queue, a consumer group or a lock. `token` and `entry` come from recent replies.
fn claim_command(random: &mut Random, token: &str, entry: &str) -> String {
    let (n, name) = (random.below(400), random.below(3));
    let choices = [
        format!("QADD home:q j{n} GROUP g{name} DELAY {n}"),
        format!("QADD home:q j{n} ID i{name} REPLACE PRIORITY {name} WITHIN 9{n}"),
        format!("QADD home:q j{n} AFTER i{name}"),
        format!("QADD home:q tick ID every EVERY 1{n}"),
        format!("QSAGA home:q s{name} STEP a UNDO b STEP c GROUP g1"),
        format!("QPOP home:q 1{n}"),
        format!("QPOP home:q 1{n} GROUP g{name} COUNT 2"),
        format!("QACK home:q {token}"),
        format!("QCOMPLETE home:q {token} done"),
        format!("QPROGRESS home:q {token} {n}"),
        format!("RELEASE home:q {token}{}", ["", " FATAL"][n as usize % 2]),
        format!("EXTEND home:q {token} 1{n}"),
        format!(
            "QSET home:q TRIES 2 BACKOFF {n} GROUPLIMIT {} RETAIN {n} RATE 9 300 GROUPRATE 3 200",
            name + 1
        ),
        format!("QJOB {} home:q i{name}", ["RETRY", "CANCEL"][n as usize % 2]),
        format!("LOCK home:lock 1{n}"),
        format!("XADD home:x MAXLEN 9 * f {n}"),
        format!("XGROUP CREATE home:x g{name} 0 MKSTREAM"),
        format!(
            "XREADGROUP GROUP g{name} c{} COUNT 2 STREAMS home:x {}",
            n % 2,
            [">", ">", "0"][n as usize % 3]
        ),
        format!("XAUTOCLAIM home:x g{name} c2 {n} 0"),
        format!("XACK home:x g{name} {entry}"),
        format!("XDEL home:x {entry}"),
        format!(
            "XGROUP {} home:x g{name} {}",
            ["DELCONSUMER", "SETID"][n as usize % 2],
            ["c1", entry][n as usize % 2]
        ),
    ];
    choices[random.below(choices.len() as u64) as usize].clone()
}

/// The new home works on the copy that the effects have built, and its follower on one from a snapshot.
#[test]
fn queues_and_consumer_groups_move_between_homes() {
    for seed in seeds(2) {
        let (_seed, mut random, mut group) = (Seed(seed), Random::new(seed), Group::new(2));
        let (mut token, mut entry, mut succeeded) = ("1".to_owned(), "1-1".to_owned(), 0);
        for home in [0, 1].repeat(4) {
            for _ in 0..120 {
                let line = claim_command(&mut random, &token, &entry);
                let reply = group.run(home, &line);
                let first = reply.trim_start_matches(['[', '"']).split([',', '"']).next().unwrap().to_owned();
                match line.split(' ').next() {
                    Some("QPOP") if reply.starts_with("[[") => token = first,
                    Some("XADD") => entry = first,
                    _ => {}
                }
                succeeded += usize::from(!reply.starts_with('-'));
                group.pass(random.below(3) * 20, 20);
            }
            assert_eq!(group.change(home, Change::Switch(NAMES[1 - home].into())), "0");
            group.settle();
            let [a, b] = [0, 1].map(|r| contents(&group.regions[r].leader));
            assert_same(&a, &b, "the regions");
            group.restart(1 - home);
        }
        assert!(succeeded > 600 && token != "1", "{succeeded}");
        assert_eq!(group.conflicts(0), [""; 0]);
    }
}
