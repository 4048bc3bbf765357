//! Repeats one command in batches of 16, to count its CPU instructions.
//!
//! `cargo run --release -p quorate-keyspace --example repeat -- set|get|eval|eval_ro|fcall
//! TIMES`; see `bench/instructions`.

use quorate_keyspace::{
    Host, Keyspace, Reply,
    batch::{BatchBuilder, Header, SEMANTICS},
};
use quorate_resp::Protocol;

const BATCH_LEN: usize = 16;

const VALUE: &[u8] = b"a value, as they are";

const LIBRARY: &[u8] = b"#!lua name=lib
redis.register_function('add', function(keys) return redis.call('incr', keys[1]) end)";

/// Buffers the replies, as a gateway node does.
struct Clients(Vec<u8>);

impl Host for Clients {
    fn reply(&mut self, _: usize, run: &mut dyn FnMut(&mut Reply<'_>)) {
        run(&mut Reply::new(&mut self.0, Protocol::Resp2));
    }
}

fn main() {
    let mut arguments = std::env::args().skip(1);
    let (Some(what), Some(times)) = (arguments.next(), arguments.next().and_then(|n| n.parse().ok())) else {
        panic!("set|get|eval|eval_ro|fcall TIMES");
    };
    let keys: Vec<String> = (0..BATCH_LEN).map(|n| format!("key:{n:012}")).collect();
    let mut keyspace = Keyspace::new(16);
    let mut clients = Clients(Vec::new());
    let mut entries = 0;
    let mut apply = |keyspace: &mut Keyspace, command: &dyn Fn(&[u8], &mut BatchBuilder)| {
        entries += 1;
        let mut batch = BatchBuilder::new();
        keys.iter().for_each(|key| command(key.as_bytes(), &mut batch));
        let header = Header {
            semantics: SEMANTICS,
            time_ms: entries,
            term: 1,
            gateway_node: 1,
            gateway_start: 1,
            gateway_seq: entries,
            ..Header::default()
        };
        clients.0.clear();
        let applied = keyspace.apply(entries, 1, &batch.finish(&header), &mut clients);
        assert_eq!(applied.commands, BATCH_LEN);
        assert!(clients.0.len() >= 4 * BATCH_LEN && clients.0[0] != b'-', "{}", clients.0.escape_ascii());
    };
    let set = |key: &[u8], batch: &mut BatchBuilder| {
        batch.command(0, &[b"SET", key, VALUE]);
    };
    let eval = |key: &[u8], batch: &mut BatchBuilder| {
        batch.command(0, &[b"EVAL", b"return redis.call('incr', KEYS[1])", b"1", key]);
    };
    let eval_ro = |key: &[u8], batch: &mut BatchBuilder| {
        batch.command(0, &[b"EVAL_RO", b"return redis.call('get', KEYS[1])", b"1", key]);
    };
    let fcall = |key: &[u8], batch: &mut BatchBuilder| {
        batch.command(0, &[b"FCALL", b"add", b"1", key]);
    };
    let load = |_: &[u8], batch: &mut BatchBuilder| {
        batch.command(0, &[b"FUNCTION", b"LOAD", b"REPLACE", LIBRARY]);
    };
    match what.as_str() {
        "set" => (0..times).for_each(|_| apply(&mut keyspace, &set)),
        "eval" => (0..times).for_each(|_| apply(&mut keyspace, &eval)),
        "eval_ro" => {
            apply(&mut keyspace, &set);
            (0..times).for_each(|_| apply(&mut keyspace, &eval_ro));
        }
        "fcall" => {
            apply(&mut keyspace, &load);
            (0..times).for_each(|_| apply(&mut keyspace, &fcall));
        }
        "get" => {
            apply(&mut keyspace, &set);
            let mut replies = Vec::new();
            for _ in 0..times {
                replies.clear();
                for key in &keys {
                    let mut reply = Reply::new(&mut replies, Protocol::Resp2);
                    keyspace.read(0, &[b"GET", key.as_bytes()], 1, 0, &mut reply);
                }
                assert!(replies.len() > BATCH_LEN * VALUE.len());
            }
        }
        _ => panic!("unknown workload {what}"),
    }
}
