//! Admission during apply: commands in ONCE, scripts and jobs get the same decision as direct ones. Sessions
//! and leases belong to their user.

use quorate_keyspace::batch::{BatchBuilder, Header};
use quorate_keyspace::command::admission::HIDES_INTERNAL_SETTING;
use quorate_keyspace::command::{resolve, table};
use quorate_keyspace::state::catalog::renames::{RENAMES_PREFIX, Renames};
use quorate_keyspace::{Element, SlotMap, Workspace};

use crate::replica::{GatewayNode, Replica, describe, restore};

fn add_user(r: &mut Replica, rules: &str) -> u64 {
    assert_eq!(r.run(0, &format!("ACL SETUSER {rules}")), "+OK");
    r.keyspace.users().get(rules.split(' ').next().unwrap().as_bytes()).unwrap().number()
}

fn run_as(r: &mut Replica, user: u64, line: &str) -> String {
    let mut batch = BatchBuilder::new();
    batch.command_by(user, 0, &line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    r.apply(batch).remove(0)
}

fn restart(r: &mut Replica) {
    let copy = restore(&r.snapshot());
    assert_eq!(copy.content_digest(), r.keyspace.content_digest());
    r.keyspace = copy;
}

#[test]
fn once_cannot_name_an_internal_command() {
    for level in [6, 7] {
        let mut r = Replica::at_level(level, 1);
        if level == 6 {
            r.run(0, &format!("\0directory.set {HIDES_INTERNAL_SETTING} 1"));
        }
        let session = r.run(0, "ONCE");
        for (n, command) in table::internal().enumerate() {
            let reply = r.run(0, &format!("ONCE {session} {} {} k", n + 1, command.name));
            assert!(reply.starts_with("-ERR unknown command"), "{:?}: {reply}", command.name);
        }
    }
}

#[test]
fn a_log_of_level_6_replays_as_it_was_applied() {
    let mut r = Replica::at_level(6, 1);
    let session = r.run(0, "ONCE");
    r.run(0, "SET k v");
    r.run(0, &format!("ONCE {session} 1 \0gone k"));
    assert_eq!(r.run(0, "EXISTS k"), "0");
}

#[test]
fn a_script_cannot_schedule_an_internal_command() {
    for level in [6, 7] {
        let mut r = Replica::at_level(level, 1);
        r.run(0, &format!("\0directory.set {HIDES_INTERNAL_SETTING} 1"));
        r.run(0, "SET k v");
        let job = format!("ONCE {} 1 \"\\x00gone\" k", r.run(0, "ONCE"));
        r.run_args(0, &[b"EVAL", b"return redis.call('QADD', 'q', ARGV[1], 'CALL')", b"0", job.as_bytes()]);
        r.time_ms += 1000;
        assert_eq!(r.run(0, "EXISTS k"), "1");
    }
}

#[test]
fn a_read_that_is_too_large_to_block_creates_no_consumer() {
    for level in [5, 6, 7] {
        let mut r = Replica::at_level(level, 1);
        r.run(0, "XGROUP CREATE s g $ MKSTREAM");
        let reply = r.run(0, &format!("XREADGROUP GROUP g {} BLOCK 10 STREAMS s >", "c".repeat(1 << 20)));
        assert_eq!(reply, "-ERR a command that waits may have at most 1 MiB of arguments");
        assert_eq!(r.run(0, "XINFO CONSUMERS s g"), "[]");
    }
}

#[test]
pub(crate) fn a_recorded_reply_needs_the_current_permissions() {
    let mut r = Replica::new(1);
    let app = add_user(&mut r, "app on ~* +@all");
    r.run(0, "SET secret v");
    let read = format!("ONCE {} 1 GET secret", run_as(&mut r, app, "ONCE"));
    assert_eq!(run_as(&mut r, app, &read), "\"v\"");
    r.run(0, "ACL SETUSER app resetkeys");
    assert_eq!(run_as(&mut r, app, &read), "-NOPERM No permissions to access a key");
    assert!(r.run(0, &format!("ACL DRYRUN app {read}")).contains("secret"));
}

#[test]
pub(crate) fn a_session_serves_its_own_user() {
    let mut r = Replica::new(1);
    let (ann, bob) = (add_user(&mut r, "ann on ~* +@all"), add_user(&mut r, "bob on +once +ping"));
    let session = run_as(&mut r, ann, "ONCE");
    restart(&mut r);
    let foreign = run_as(&mut r, bob, &format!("ONCE {session} 99999 PING"));
    assert_eq!(foreign, "-NOPERM this ONCE session belongs to another user");
    assert_eq!(run_as(&mut r, ann, &format!("ONCE {session} 1 INCR n")), "1");
    restart(&mut r);
    assert_eq!(run_as(&mut r, ann, &format!("ONCE {session} 1 INCR n")), "1");
    r.run(0, "ACL DELUSER ann");
    assert_eq!(r.keyspace.claim_counts()[2], ("session", 0));
}

#[test]
fn a_session_of_level_6_stays_with_the_user_that_has_used_it() {
    let mut r = Replica::at_level(6, 1);
    let bob = add_user(&mut r, "bob on +once +ping");
    let session = r.run(0, "ONCE");
    assert_eq!(r.run(0, &format!("ONCE {session} 1 INCR n")), "1");
    r.level = 7;
    assert!(run_as(&mut r, bob, &format!("ONCE {session} 99999 PING")).starts_with("-NOPERM"));
    assert_eq!(r.run(0, &format!("ONCE {session} 1 INCR n")), "1");
}

#[test]
fn a_lease_ends_when_its_user_could_not_take_it_again() {
    for change in ["SETUSER app off", "SETUSER app -getlease", "SETUSER app resetkeys ~other", "DELUSER app"]
    {
        let mut r = Replica::new(1);
        let app = add_user(&mut r, "app on ~page +@all");
        run_as(&mut r, app, "GETLEASE page 60000");
        r.run(0, "GETLEASE own 60000");
        restart(&mut r);
        r.run(0, "ACL SETUSER app ~more");
        assert_eq!(r.keyspace.claim_counts()[1], ("lease", 2));
        r.run(0, &format!("ACL {change}"));
        assert_eq!(r.keyspace.claim_counts()[1], ("lease", 1), "{change}");
    }
}

#[test]
fn once_gives_the_reply_of_the_direct_path() {
    let popped = |level| {
        let mut r = Replica::at_level(level, 1);
        r.run(0, "ZADD z 1 a 2 b");
        let line = format!("ONCE {} 1 ZPOPMIN z 2", r.run(0, "ONCE"));
        let first = r.run(0, &line);
        restart(&mut r);
        assert_eq!(r.run(0, &line), first);
        first
    };
    assert_eq!(popped(7), r#"["a", "1", "b", "2"]"#);
    assert_eq!(popped(6), r#"[["a", "1"], ["b", "2"]]"#);
}

#[test]
fn a_transaction_is_checked_behind_once_before_its_first_step() {
    let mut r = Replica::new(1);
    let session = r.run(0, "ONCE");
    let reply = r.exec(&[], &["SET k v", &format!("ONCE {session} 1 RELEASE lock 5")]);
    assert!(reply.starts_with("-EXECABORT") && reply.contains("NOCLAIM"), "{reply}");

    let (mut batch, mut origin) = (BatchBuilder::new(), GatewayNode::default());
    batch.begin_transaction(&[], 2);
    batch.step_command(0, &[b"DEL", b"old"]);
    batch.step_command(0, &[b"ONCE", session.as_bytes(), b"2", b"SET", b"k", b"v"]);
    let payload = batch.finish(&Header { memory_short: true, ..r.header() });
    r.apply_payload(&payload, &mut origin);
    assert!(describe(&origin.replies[0]).starts_with("-EXECABORT"));
    assert_eq!(r.run(0, "EXISTS k"), "0");
}

#[test]
fn a_retry_gets_its_recorded_reply_while_memory_is_short() {
    let mut r = Replica::new(1);
    let session = r.run(0, "ONCE");
    assert_eq!(r.run(0, &format!("ONCE {session} 1 INCR k")), "1");

    let (mut batch, mut origin) = (BatchBuilder::new(), GatewayNode::default());
    for number in [b"1", b"2"] {
        batch.command(0, &[b"ONCE", session.as_bytes(), number, b"INCR", b"k"]);
    }
    let payload = batch.finish(&Header { memory_short: true, ..r.header() });
    r.apply_payload(&payload, &mut origin);
    assert_eq!(describe(&origin.replies[0]), "1");
    assert!(describe(&origin.replies[1]).starts_with("-OOM"));
}

#[test]
fn scripts_and_jobs_use_the_published_names() {
    let renames = Renames::new(vec![("flushall".into(), String::new()), ("incr".into(), "count".into())]);
    let begin = |level| {
        let mut r = Replica::at_level(level, 1);
        r.run_args(0, &[b"\0directory.set", format!("{RENAMES_PREFIX}1").as_bytes(), &renames.encode()]);
        restart(&mut r);
        r
    };
    let call =
        |r: &mut Replica, line: &str| r.run(0, &format!("EVAL return(redis.pcall(unpack(ARGV))) 0 {line}"));
    assert_eq!(call(&mut begin(6), "INCR n"), "1");
    let r = &mut begin(7);
    for line in ["FLUSHALL", "INCR n"] {
        assert_eq!(call(r, line), "-ERR Unknown Redis command called from script");
    }
    assert_eq!(call(r, "COUNT n"), "1");
    assert!(call(r, "QADD q FLUSHALL CALL").starts_with("-ERR unknown command 'FLUSHALL'"));
    assert_eq!(r.run_args(0, &[b"QADD", b"q", b"COUNT n", b"CALL", b"ID", b"j"]), "\"j\"");
    assert_eq!(r.run(0, "GET n"), "\"2\"");
}

#[test]
fn a_job_is_refused_for_what_it_contains_at_any_depth() {
    let mut r = Replica::new(1);
    let nest = |text: String| format!("QADD q \"{}\" CALL", text.replace('\\', "\\\\").replace('"', "\\\""));
    for (text, error) in [
        ("DEBUG POPULATE 10", "DEBUG command not allowed"),
        ("ONCE 1 1 DEBUG SLEEP 1", "DEBUG command not allowed"),
        ("ACL SETUSER u >pw", "cannot contain a password"),
        ("ONCE 1 1 AUTH pw", "cannot be used here"),
        ("ONCE 1 1 \"\\x00gone\" k", "unknown command"),
    ] {
        for text in std::iter::successors(Some(text.to_owned()), |text| Some(nest(text.clone()))).take(3) {
            let added = r.run_args(0, &[b"QADD", b"q", text.as_bytes(), b"CALL"]);
            let step =
                r.run_args(0, &[b"QSAGA", b"q", b"s", b"STEP", b"x", b"UNDO", text.as_bytes(), b"CALL"]);
            assert!(added.contains(error) && step == added, "{text}: {added}, {step}");
        }
    }
    let deep = |levels| (0..levels).fold("INCR n".to_owned(), |text, _| nest(text));
    assert!(r.run_args(0, &[b"QADD", b"q", deep(8).as_bytes(), b"CALL"]).contains("8 levels deep"));
    assert_eq!(r.run(0, "EXISTS q"), "0");
    assert!(!r.run_args(0, &[b"QADD", b"q", deep(7).as_bytes(), b"CALL"]).starts_with('-'));
}

#[test]
fn a_stored_job_outlives_the_renaming_of_its_command() {
    let mut r = Replica::at_level(6, 1);
    let renames = Renames::new(vec![("incr".into(), "count".into())]);
    r.run_args(0, &[b"\0directory.set", format!("{RENAMES_PREFIX}1").as_bytes(), &renames.encode()]);
    r.run_args(0, &[b"QADD", b"q", b"INCR n", b"CALL", b"DELAY", b"100"]);
    (r.level, r.time_ms) = (7, r.time_ms + 100);
    assert_eq!(r.run(0, "GET n"), "\"1\"");
}

#[test]
fn a_retry_of_a_foreign_job_is_admitted_like_its_command() {
    for (text, short_of) in [("DROP secret", "-del"), ("QADD app:q \"DROP secret\" CALL", "-qadd")] {
        let mut r = Replica::new(1);
        let renames = Renames::new(vec![("del".into(), "drop".into())]);
        r.run_args(0, &[b"\0directory.set", format!("{RENAMES_PREFIX}1").as_bytes(), &renames.encode()]);
        let (owner, app) = (
            add_user(&mut r, &format!("owner on ~* +@all {short_of}")),
            add_user(&mut r, "app on ~app:* +@all"),
        );
        let mut batch = BatchBuilder::new();
        batch.command_by(owner, 0, &[b"QSAGA", b"app:q", b"j", b"STEP", text.as_bytes(), b"CALL"]);
        r.apply(batch);
        assert!(r.run(0, "QINFO app:q ID j").contains("paused"));
        assert!(run_as(&mut r, app, "QJOB RETRY app:q j").starts_with("-NOPERM"), "{text}");
    }
}

#[test]
fn deeply_nested_once_takes_no_stack() {
    let words = [b"ONCE".as_slice(), b"1", b"1"].repeat(300_000);
    assert!(!resolve(&words).unwrap().may_block(&words));
    let element = Element::Command { user: 0, follows: false, db: 0, args: words.as_slice().into() };
    Workspace::new().begin(SlotMap::even(2).into(), &[element]);
    assert_eq!(Replica::new(1).run_args(0, &words), "-ERR ONCE names one command");
}
