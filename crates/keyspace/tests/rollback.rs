//! A rollback leaves no trace (R37) in the state, in notifications, or in a snapshot that is being written.

use quorate_keyspace::{
    BlockedId, Host, Interest, Keyspace, Outcome, Reply, TxnId,
    batch::{BatchBuilder, Header, SEMANTICS},
};
use quorate_resp::Protocol;

use crate::{
    families::lines::{Line, Lines},
    replica::{Replica, START_MS, TERM, restore},
    shards::{drive, line},
};

/// Commands that the generator lacks: claims, queues, idempotent retries and change data capture.
const MORE: [&str; 26] = [
    "HSETEX hash:1 PX 30 FIELDS 2 a 1 b 2",
    "HPERSIST hash:1 FIELDS 1 a",
    "DEL hash:1",
    "SADDEX set:1 PX 20 MEMBERS 1 a",
    "LOCK string:1 1000",
    "RELEASE string:1 1700000000000000",
    "GETLEASE string:2 1000",
    "DEL string:2",
    "ONCE",
    "ONCE 1700000000000000 1 INCR string:3",
    "ONCE 1700000000000000 2 INCR string:3",
    "QADD queue job",
    "QADD queue job ID a EVERY 50",
    "QPOP queue 100",
    "BLPOP list:1 list:2 0",
    "QPOP queue 100 BLOCK 0",
    "EVAL return(1) 0",
    "EVAL return(2) 0",
    "EVAL return(redis.call('PUBLISH','c','m')) 0",
    "SCRIPT FLUSH",
    "FUNCTION FLUSH",
    "ACL SETUSER bob on",
    "ACL DELUSER bob",
    "\\0capture queue string:",
    "\\0directory.set config.notify-keyspace-events KEA",
    "\\0directory.set config.notify-keyspace-events Kx",
];

/// What one client saw.
#[derive(Debug, Default, PartialEq, Eq)]
struct Seen {
    replies: Vec<(usize, Vec<u8>)>,
    served: Vec<(BlockedId, Vec<u8>)>,
    rerouted: usize,
}

impl Host for Seen {
    fn reply(&mut self, n: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        let mut out = Vec::new();
        run(&mut Reply::new(&mut out, Protocol::Resp3));
        self.replies.extend(Some((n, out)).filter(|(_, out)| !out.is_empty()));
    }

    fn rerouted(&mut self, _: usize, _: &quorate_keyspace::Element<'_>) {
        self.rerouted += 1;
    }

    fn reply_to_blocked(&mut self, waiter: BlockedId, run: &mut dyn FnMut(&mut Reply<'_>) -> bool) {
        let mut out = Vec::new();
        run(&mut Reply::new(&mut out, Protocol::Resp3));
        self.served.push((waiter, out));
    }
}

struct Pair {
    lines: Lines,
    time_ms: u64,
    /// Only the first keyspace runs the commands that are rolled back.
    both: [Keyspace; 2],
}

impl Pair {
    fn apply(&mut self, at: usize, batch: BatchBuilder) -> Seen {
        let keyspace = &mut self.both[at];
        let header = Header {
            semantics: SEMANTICS,
            time_ms: self.time_ms,
            seed: keyspace.index(),
            term: TERM,
            gateway_node: 1,
            gateway_start: 1,
            gateway_seq: keyspace.index() + 1,
            ..Header::default()
        };
        let mut seen = Seen::default();
        let applied = keyspace.apply(keyspace.index() + 1, TERM, &batch.finish(&header), &mut seen);
        assert_eq!(applied.outcome, Outcome::Applied);
        seen
    }

    fn apply_to_both(&mut self, lines: &[Line]) {
        let mut batch = BatchBuilder::new();
        for line in lines {
            batch.command(0, &words(line));
        }
        let (first, second) = (self.apply(0, batch.clone()), self.apply(1, batch));
        assert_eq!(first, second, "{}", text(lines));
        let [first, second] = &mut self.both;
        assert_eq!(first.take_events(), second.take_events(), "{}", text(lines));
    }

    /// A command that does not conflict with the lock.
    fn line(&mut self) -> Line {
        loop {
            let is_more = self.lines.below(4) == 0;
            let line = if is_more { line(MORE[self.lines.below(MORE.len())]) } else { self.lines.next() };
            if !self.both[0].conflicts_with_lock(&words(&line)) {
                return line;
            }
        }
    }

    /// The first keyspace runs some commands and then reads a locked key, which rolls them back. The other
    /// sees none of this.
    fn stray(&mut self) {
        let lines: Vec<Line> = (0..self.lines.below(6)).map(|_| self.line()).collect();
        let mut batch = BatchBuilder::new();
        batch.begin_transaction(&[], lines.len() + 1);
        lines.iter().for_each(|line| batch.step_command(0, &words(line)));
        batch.step_command(
            0,
            &[b"EVAL", b"redis.call('SET','string:1',7) return redis.call('GET','held')", b"0"],
        );
        let seen = self.apply(0, batch);
        let served = self.apply(1, BatchBuilder::new()).served;
        // It may not have begun, because a token in it is not valid.
        let is_refused = seen.replies.first().is_some_and(|(_, reply)| reply.starts_with(b"-EXECABORT"));
        assert_eq!(seen.served, served, "{}", text(&lines));
        assert!(is_refused || seen.rerouted == 1 && seen.replies.is_empty(), "{seen:?} {}", text(&lines));
        let [first, second] = &mut self.both;
        assert_eq!(first.take_events(), second.take_events(), "{}", text(&lines));
        assert_eq!((first.version(), first.blocked_count()), (second.version(), second.blocked_count()));
        assert_eq!(first.next_expiry(), second.next_expiry(), "{}", text(&lines));
        assert_eq!(first.content_digest(), second.content_digest(), "{}", text(&lines));
    }
}

fn words(line: &Line) -> Vec<&[u8]> {
    line.iter().map(Vec::as_slice).collect()
}

fn text(lines: &[Line]) -> String {
    let text =
        |line: &Line| line.iter().map(|word| word.escape_ascii().to_string()).collect::<Vec<_>>().join(" ");
    lines.iter().map(text).collect::<Vec<_>>().join("\n")
}

#[test]
pub(crate) fn what_is_undone_leaves_nothing_behind() {
    for seed in 0..4 {
        let both = [Keyspace::new(16), Keyspace::new(16)];
        let mut pair = Pair { lines: Lines::new(seed), time_ms: START_MS, both };
        pair.both
            .iter_mut()
            .for_each(|keyspace| keyspace.set_interest(Interest { messages: true, keys: true }));
        let prepare = drive("hold", TxnId { node: 9, start: 1, n: 1 }, &[b"0", b"0", b"0", b"held"]);
        pair.apply_to_both(&[vec![b"\0bootstrap".to_vec(), vec![5; 16], vec![7; 16]], prepare]);
        let (mut snapshot, mut expected) = (Vec::new(), 0);
        for round in 0..120 {
            pair.time_ms += pair.lines.below(40) as u64;
            if !pair.both[0].snapshot_in_progress() {
                pair.both[0].snapshot_begin();
                (snapshot, expected) = (Vec::new(), pair.both[1].content_digest());
            }
            pair.stray();
            if round % 3 == 0 && pair.both[0].snapshot_slice(&mut snapshot, 3000) {
                assert_eq!(restore(&snapshot).content_digest(), expected, "seed {seed}, round {round}");
            }
            let lines: Vec<Line> = (0..1 + pair.lines.below(4)).map(|_| pair.line()).collect();
            pair.apply_to_both(&lines);
        }
    }
}

#[test]
pub(crate) fn edits_of_long_strings_are_undone() {
    const EDITS: [&str; 14] = [
        "SETBIT a # 1",
        "SETBIT b # 0",
        "SETRANGE a # #",
        "SETRANGE a 1495 #abcdefgh",
        "APPEND a #",
        "BITFIELD a INCRBY i64 # -77 SET u9 11995 #",
        "EVAL for\ti=1,20\tdo\tredis.call('SETRANGE','a',i,#)end 0",
        "EXPIRE a 1#",
        "PERSIST a",
        "SET a #",
        "RENAME a b",
        "COPY b a REPLACE",
        "SWAPDB 0 1",
        "FLUSHDB",
    ];
    let mut random = Lines::new(1);
    for _ in 0..200 {
        let mut replica = Replica::new(1);
        for (db, key, byte) in [(0, "a", "x"), (0, "b", "y"), (1, "a", "z")] {
            replica.run(db, &format!("SET {key} {} EX 99", byte.repeat(1500)));
        }
        let edits =
            [(); 6].map(|()| EDITS[random.below(EDITS.len())].replace('#', &random.below(2000).to_string()));
        let lines = Vec::from_iter(edits.iter().map(String::as_str).chain(["ATOMIC", "RENAME missing x"]));
        let state = |replica: &mut Replica| {
            [0, 1].map(|db| ["GET a", "GET b", "PEXPIRETIME a"].map(|line| replica.run(db, line)))
        };
        let (before, watch) = (state(&mut replica), replica.watch("a"));
        assert!(replica.exec(&[], &lines).contains("because of: ERR no such key"), "{lines:?}");
        assert_eq!(state(&mut replica), before, "{lines:?}");
        assert_eq!(replica.exec(&[watch], &["STRLEN a"]), "[1500]", "{lines:?}");
    }
}
