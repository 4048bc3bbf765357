//! Large replies (R203). Whether a gateway node builds, refuses or drops one, its digest equals that of a
//! replica without the client.

use quorate_keyspace::batch::{BatchBuilder, SEMANTICS};
use quorate_keyspace::{Host, NoHost, Reply, ReplyKind, ReplyMemory, Reservation};
use quorate_resp::Protocol;

use crate::replica::Replica;

const MB: usize = 1 << 20;

/// Gives one answer to every request above 18 MiB.
struct Memory(Reservation);

impl ReplyMemory for Memory {
    fn reserve(&self, bytes: usize, _: ReplyKind) -> Reservation {
        if bytes > 18 * MB { self.0 } else { Reservation::Granted }
    }

    fn fits_host(&self, _: usize, _: usize) -> bool {
        true
    }
}

struct Client {
    memory: Memory,
    out: Vec<u8>,
    is_connected: bool,
}

impl Host for Client {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        self.is_connected &= Reply::produce(&mut self.out, (Protocol::Resp2, false), None, &self.memory, run);
    }
}

/// Applies a command, or several as a transaction, on two replicas. `SESSION` stands for a ONCE session.
fn apply(level: u16, answer: Reservation, lines: &str) -> Client {
    let mut client = Client { memory: Memory(answer), out: Vec::new(), is_connected: true };
    let digests = [&mut client as &mut dyn Host, &mut NoHost].map(|host| {
        let (mut replica, value) = (Replica::at_level(level, 1), vec![b'x'; MB]);
        replica.run_args(0, &[b"SET", b"k", &value]);
        replica.run_args(0, &[b"HSET", b"h", b"k", &value]);
        replica.run(0, &format!("RPUSH l{}", " k".repeat(20)));
        replica.run(0, &format!("\0directory.set config.script-memory-max {}", 64 * MB));
        let lines = lines.replace("SESSION", &replica.run(0, "ONCE"));
        let lines =
            Vec::from_iter(lines.split(';').map(|line| Vec::from_iter(line.split(' ').map(str::as_bytes))));
        let mut batch = BatchBuilder::new();
        if let [line] = &lines[..] {
            batch.command(0, line);
        } else {
            batch.begin_transaction(&[], lines.len());
            lines.iter().for_each(|line| batch.step_command(0, line));
        }
        replica.apply_payload(&batch.finish(&replica.header()), host);
        replica.keyspace.digest()
    });
    assert_eq!(digests[0], digests[1], "version {level}, {answer:?}: {lines}");
    client
}

#[test]
fn only_a_request_that_changes_nothing_is_refused_and_the_digest_never_depends_on_it() {
    let keys = " k".repeat(20);
    let script = "local\tv,t=redis.call('GET','k'),{}for\ti=1,20\tdo\tt[i]=v\tend\treturn(t)";
    let cases = [
        (format!("MGET{keys}"), true),
        (format!("PING;MGET{keys}"), true),
        (format!("EVAL {script} 0"), true),
        (format!("EVAL redis.call('DEL','l'){script} 0"), false),
        (format!("MGET{keys};DEL k"), false),
        (format!("PING{}", ";GET k".repeat(20)), false),
        (format!("ONCE SESSION 1 MGET{keys}"), false),
        (format!("ONCE SESSION 1{}", ";GET k".repeat(20)), false),
        (format!("HGETEX h EX 100 FIELDS 20{keys}"), false),
        ("SORT l BY nosort GET *".to_owned(), false),
    ];
    for (lines, is_refused) in cases {
        for level in [7, SEMANTICS] {
            let served = apply(level, Reservation::Granted, &lines);
            assert!(served.is_connected && (20 * MB..20 * MB + 300).contains(&served.out.len()), "{lines}");
            let refused = apply(level, Reservation::Overloaded, &lines);
            assert_eq!(refused.is_connected, is_refused, "{lines}");
            assert!(!is_refused || refused.out.ends_with(b"A read changes nothing\r\n"), "{lines}");
        }
        assert!(!apply(SEMANTICS, Reservation::OverLimit, &lines).is_connected, "{lines}");
    }
}

#[test]
fn a_script_gets_no_reply_above_its_memory_limit() {
    let line = format!("EVAL return(redis.pcall('MGET',unpack(ARGV)).err) 0{}", " k".repeat(65));
    let out = apply(SEMANTICS, Reservation::Granted, &line).out;
    assert!(out.ends_with(b"ERR the reply is too large for a script\r\n"));
}

#[test]
fn a_result_whose_tables_contain_each_other_ends_at_the_limit() {
    let line = "EVAL local\tt=redis.call('GET','k')for\ti=1,100\tdo\tt={t,t}end\treturn(t) 0";
    assert!(
        apply(SEMANTICS, Reservation::Granted, line).out.starts_with(b"-ERR the reply has more than 1 GB")
    );
}
