//! How each kind of command is rewritten into writes for each shard. The keys `f`, `g` and `h` are in three
//! different shards.

use super::{Both, Client, command, text};
use crate::command::internal::participant::take_step;
use crate::shard;
use crate::state::patterns::cache_leases::CacheLease;

/// A key of each shard.
const KEYS: [&[u8]; 3] = [b"f", b"g", b"h"];

fn line(text: &str) -> Vec<Vec<u8>> {
    text.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

/// Runs some lines and returns the writes of the last one, in shard order.
fn steps(lines: &[&str]) -> Vec<String> {
    let (mut both, mut steps) = (Both::new(1), Vec::new());
    for text in lines {
        let line = line(text);
        steps = both.run(&command(0, &line)).1.steps.into_iter().collect();
    }
    let mut all = Vec::new();
    for (number, steps) in steps {
        let mut steps = &steps[..];
        while let Some(step) = take_step(&mut steps).expect("they were just written") {
            let words: Vec<String> = step.args.iter().map(|arg| text(arg)).collect();
            all.push(format!("{number}: {}", words.join(" ")));
        }
    }
    all
}

#[test]
fn the_keys_are_of_three_shards() {
    assert_eq!(KEYS.map(|key| shard(key, 3)), [0, 1, 2]);
}

#[test]
fn a_move_becomes_a_push_and_a_pop() {
    let lists = "RPUSH h 1 2 3";
    assert_eq!(steps(&[lists, "LMOVE h g LEFT RIGHT"]), ["1: RPUSH g 1", "2: LPOP h"]);
    assert_eq!(steps(&[lists, "BLMOVE h g RIGHT LEFT 0"]), ["1: LPUSH g 3", "2: RPOP h"]);
    assert_eq!(steps(&[lists, "RPOPLPUSH h g"]), ["1: LPUSH g 3", "2: RPOP h"]);
    assert_eq!(steps(&[lists, "BRPOPLPUSH h f 0"]), ["0: LPUSH f 3", "2: RPOP h"]);
    assert_eq!(steps(&["SADD h 1 2", "SMOVE h g 1"]), ["1: SADD g 1", "2: SREM h 1"]);
}

#[test]
fn a_multi_key_pop_names_only_the_key_it_popped() {
    let lists = "RPUSH g 1 2 3";
    assert_eq!(steps(&[lists, "BLPOP h g f 0"]), ["1: BLPOP g 0"]);
    assert_eq!(steps(&[lists, "LMPOP 3 h g f LEFT COUNT 2"]), ["1: LMPOP 1 g LEFT COUNT 2"]);
    assert_eq!(steps(&[lists, "BLMPOP 0 2 h g RIGHT"]), ["1: BLMPOP 0 1 g RIGHT"]);
    let sets = "ZADD f 1 x 2 y";
    assert_eq!(steps(&[sets, "BZPOPMAX h f 0"]), ["0: BZPOPMAX f 0"]);
    assert_eq!(steps(&[sets, "ZMPOP 2 h f MIN"]), ["0: ZMPOP 1 f MIN"]);
}

#[test]
fn per_key_commands_are_split_by_shard() {
    assert_eq!(steps(&["MSET h 1 g 2 h 3"]), ["1: MSET g 2", "2: MSET h 1 h 3"]);
    assert_eq!(steps(&["MSET h 1 g 2", "DEL h g f"]), ["0: DEL f", "1: DEL g", "2: DEL h"]);
    let documents = "JSON.MSET h $ {} g $ [1] h n 3";
    assert_eq!(steps(&[documents]), ["1: JSON.MSET g $ [1]", "2: JSON.MSET h $ {} h n 3"]);
    let script = "EVAL redis.call('JSON.ARRPOP','g')redis.call('CF.ADD','f',1) 0";
    let lines = steps(&[documents, script]);
    assert_eq!([&lines[0], &lines[2]], ["0: CF.ADD f 1", "1: JSON.ARRPOP g"]);
    let groups = ["XGROUP CREATE h g 0 MKSTREAM", "XGROUP CREATE g g 0 MKSTREAM", "XADD h 1 f v"];
    assert_eq!(
        steps(&[&groups[..], &["XREADGROUP GROUP g me COUNT 1 STREAMS h g > 0"]].concat()),
        ["1: XREADGROUP GROUP g me COUNT 1 STREAMS g 0", "2: XREADGROUP GROUP g me COUNT 1 STREAMS h >"]
    );
}

#[test]
fn computed_values_are_written_whole() {
    let put = |key: &str, value: &str, reported: &str| format!("\\x00put {key} 0 {value} {reported}");
    let value = "\\x00\\x00\\x01v";
    let set = "SET h v";
    assert_eq!(
        steps(&[set, "RENAME h g"]),
        [format!("1: {}", put("g", value, "new rename_to")), "2: \\x00gone h rename_from".into()]
    );
    assert_eq!(steps(&[set, "COPY h f"]), [format!("0: {}", put("f", value, "new copy_to"))]);
    assert_eq!(steps(&["SADD g x", "SUNIONSTORE g h f"]), ["1: \\x00gone g del"]);
    assert_eq!(
        steps(&["PSETEX h 5000 v", "RENAME h g"])[0].split(' ').nth(3).map(str::len),
        Some(13),
        "an expiry time"
    );
}

#[test]
fn keyless_commands_go_to_every_shard_and_messages_to_one() {
    assert_eq!(steps(&["SCRIPT FLUSH"]).len(), 3, "other shards may have some");
    let load = "FUNCTION FLUSH";
    assert_eq!(steps(&[load]).len(), 0);
    assert_eq!(steps(&["ACL SETUSER me on"]), [0, 1, 2].map(|shard| format!("{shard}: ACL SETUSER me on")));
    assert_eq!(
        steps(&["SET h v", "FLUSHALL"]),
        [0, 1, 2].map(|shard| [format!("{shard}: \\x00by 0"), format!("{shard}: FLUSHALL")]).concat()
    );
    assert_eq!(steps(&["EVAL redis.call('PUBLISH','x','y') 0"])[0], "0: PUBLISH x y");
}

#[test]
fn reads_and_no_ops_have_no_steps() {
    for line in ["MGET h g", "SMOVE h g x", "DEL h g f", "LMOVE h g LEFT LEFT", "BLPOP h g 0", "PFCOUNT h g"]
    {
        assert_eq!(steps(&[line]), [""; 0], "{line}");
    }
}

#[test]
fn leases_end_though_nothing_changes() {
    assert_eq!(steps(&["GETLEASE h 5000", "DEL h g"]), ["2: DEL h"]);
    assert_eq!(
        steps(&["SET g v", "GETLEASE g 5000 STALE 9", "GETLEASE h 5000", "MSETNX h 1 g 2"]),
        ["2: DEL h"]
    );
}

#[test]
fn a_pop_commits_the_job_of_its_reply_under_any_grace_period() {
    // The shard with the longer period, whether it starts before the run, and the job that is claimed.
    for (longer, is_before_run, number) in [(0, true, 2), (1, false, 1)] {
        let mut both = Both::new(1);
        for text in ["QADD g expired", "QPOP g 1", "QADD g fresh DELAY 100"] {
            both.run(&command(0, &line(text)));
        }
        both.time_ms += 1000;
        let (header, mut client) = (both.header(), Client::default());
        let grace_ms = header.time_ms + 5000;

        if is_before_run {
            both.shards[longer].meta.grace_ms = grace_ms;
        }
        let ran = both.run_on_workspace(&command(0, &line("QPOP g 60000")), &header, &mut client);
        both.shards[longer].meta.grace_ms = grace_ms;

        let shard = &mut both.shards[1];
        let own_grace_ms = shard.meta.grace_ms;
        shard.begin_command();
        shard.execute_steps(crate::TxnId::default(), header.time_ms, &ran.steps[&1]);
        shard.end_command();
        assert_eq!(shard.meta.grace_ms, own_grace_ms);

        let reply = text(&client.reply);
        let token = reply.split(':').nth(1).and_then(|rest| rest.split('\\').next()?.parse().ok());
        let queue = shard.queue(0, b"g").expect("it has two jobs");
        let job = queue.job_with_token(token.expect("a job was claimed")).expect("the token is valid");
        assert!(reply.contains(&text(&job.task.text)), "{reply}");
        assert_eq!(job.number, number);
    }
}

#[test]
fn a_committed_lease_is_granted_beyond_the_limit_of_its_shard() {
    let mut both = Both::new(1);
    let (header, mut client) = (both.header(), Client::default());
    let ran = both.run_on_workspace(&command(0, &line("GETLEASE g 60000")), &header, &mut client);

    let shard = &mut both.shards[1];
    let other = CacheLease { token: 1, until_ms: u64::MAX, owner: None };
    for number in 0..100_000_u32 {
        shard.meta.leases.put(0, &number.to_be_bytes(), other);
    }
    assert!(shard.meta.leases.is_full_for(None, b"g", None));

    shard.begin_command();
    shard.execute_steps(crate::TxnId::default(), header.time_ms, &ran.steps[&1]);
    shard.end_command();
    assert!(shard.meta.leases.get(0, b"g").is_some());
}
