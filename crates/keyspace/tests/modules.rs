//! How clients detect JSON, filters and search, their ACL permissions, and their absence below cluster
//! version 8.

use quorate_keyspace::command::{Command, Flags, modules, resolve, table};
use quorate_keyspace::{Keyspace, Reply};
use quorate_resp::Protocol;

use crate::replica::{Replica, restore};
use crate::transcript::check;

/// Each command and subcommand, with its container.
fn commands() -> impl Iterator<Item = (&'static Command, &'static Command)> {
    table::all()
        .flat_map(|top| std::iter::once(top).chain(top.listed_subcommands()).map(move |one| (top, one)))
}

/// The shortest line of a command.
fn line_of(command: &Command) -> Vec<&'static str> {
    let mut line = Vec::from_iter(command.name.split('|'));
    line.resize(command.arity.unsigned_abs() as usize, "1");
    line
}

#[test]
fn clients_detect_the_commands() {
    check(
        r#"
        COMMAND GETKEYS JSON.MSET a $ 1 b $ 2 => ["a", "b"]
        COMMAND GETKEYS JSON.MGET a b $ => ["a", "b"]
        COMMAND GETKEYS JSON.DEBUG MEMORY a $ => ["a"]
        COMMAND GETKEYS BF.MADD a b => ["a"]
        COMMAND LIST FILTERBY MODULE timeseries => []
        "#,
    );
    let mut r = Replica::new(1);
    for (line, pattern) in [
        ("COMMAND LIST FILTERBY MODULE ReJSON", "json.*"),
        ("COMMAND LIST FILTERBY MODULE bf", "[bc]f.*"),
        ("COMMAND LIST FILTERBY ACLCAT json", "json.*"),
        ("ACL CAT json", "json.*"),
        ("ACL CAT bloom", "bf.*"),
        ("ACL CAT cuckoo", "cf.*"),
        ("ACL CAT search", "ft.*"),
        ("COMMAND LIST FILTERBY MODULE search", "ft.*"),
    ] {
        let names = r.run(0, &format!("COMMAND LIST FILTERBY PATTERN {pattern}"));
        assert!(names.len() > 50 && r.run(0, line) == names, "{line}");
    }
    assert!(r.run(0, "COMMAND DOCS cf.add").contains(r#""module", "bf""#));
    assert!(r.run(0, "COMMAND INFO JSON.SET").contains("+module"));
    assert!(
        r.run(0, "EVAL return(redis.call('INFO','modules')) 0").contains("module:name=ReJSON,ver=20800,")
    );
}

#[test]
fn an_absent_feature_is_named() {
    let text = |name: &str| modules::absent_feature(name.as_bytes()).map(|error| error.text().to_owned());
    assert_eq!(
        text("TS.add").unwrap(),
        "ERR unknown command 'TS.add': Quorate does not implement time series"
    );
    assert_eq!(text("ft.profile").unwrap(), "ERR FT.PROFILE is not supported");
    assert!(text("VADD").unwrap().ends_with("vector sets"));
    assert!(
        table::all()
            .map(|command| command.name)
            .chain(["", ".", "ft", "vadd.x"])
            .all(|name| text(name).is_none())
    );
}

/// Older members lack these commands, so apply must treat their names like any unknown name.
#[test]
pub(crate) fn released_versions_know_no_later_command() {
    const PROBES: [&str; 10] = [
        "LINE",
        "NAME",
        "EVAL return(redis.pcall(unpack(ARGV))) 0 LINE",
        "EVAL return(redis.pcall(unpack(ARGV))) 0 NAME",
        "EVAL return(redis.acl_check_cmd(unpack(ARGV))) 0 LINE",
        "ACL DRYRUN default LINE",
        "ACL SETUSER u (~a\t+NAME)",
        "ACL SETUSER u ~a)+NAME",
        "COMMAND GETKEYS LINE",
        "COMMAND INFO NAME",
    ];
    for level in 5..=7 {
        let mut r = Replica::at_level(level, 1);
        for (top, command) in commands().filter(|(top, _)| top.level > 7) {
            for probe in PROBES {
                let line = probe.replace("LINE", &line_of(command).join(" ")).replace("NAME", top.name);
                let unknown = r.run(0, &line.replace(top.name, "nosuch")).replace("nosuch", top.name);
                assert_eq!(r.run(0, &line), unknown, "{line} at {level}");
            }
        }
        for line in ["ACL CAT", "ACL CAT write", "COMMAND LIST", "EVAL return(redis.call('INFO')) 0"] {
            let replies = r.run(0, line) + &r.read(0, line, r.time_ms).unwrap();
            assert!(
                !["json", "JSON", "bloom", "cf.", "ft.", "\"search", "=search"]
                    .iter()
                    .any(|word| replies.contains(word)),
                "{line} at {level}"
            );
        }
        assert!(r.run(0, "ACL SETUSER u -@json").starts_with("-ERR"));
    }
}

/// Compares the permissions of user `u` with a model, in which the last rule about a command or its container
/// decides.
fn check_permissions(keyspace: &Keyspace, rules: &str) {
    let covers = |what: &str, command: &Command| {
        let mut categories = command.all_categories().iter_names();
        ["@all", command.name].contains(&what)
            || categories.any(|(name, _)| what.eq_ignore_ascii_case(&format!("@{name}")))
    };
    let user = keyspace.users().get(b"u").unwrap();
    for (top, command) in commands().filter(|(_, command)| !command.flags.contains(Flags::NO_AUTH)) {
        let last = rules.split(' ').rfind(|rule| covers(&rule[1..], top) || covers(&rule[1..], command));
        let line = Vec::from_iter(line_of(command).into_iter().map(str::as_bytes));
        let is_allowed = last.is_some_and(|rule| rule.starts_with('+'));
        assert_eq!(user.check(command, &line).is_ok(), is_allowed, "{} with {rules}", command.name);
    }
}

#[test]
fn stored_users_follow_their_rules_across_the_upgrade() {
    const LATER: &str = "+@json -json.del -json.debug|memory -@cuckoo +cf.count";
    for rules in
        ["+get +config|get", "+@read -@hash +hget", "+@all -@write +set", "+@all -@slow +@admin -acl"]
    {
        for level in 5..=7 {
            let mut r = Replica::at_level(level, 1);
            assert_eq!(r.run(0, &format!("ACL SETUSER u on ~* &* {rules}")), "+OK");
            let restored = Replica { keyspace: restore(&r.snapshot()), ..r };
            let digests = [r, restored].map(|mut r| {
                r.level = 8;
                r.run(0, "PING");
                check_permissions(&r.keyspace, rules);
                assert_eq!(r.run(0, &format!("ACL SETUSER u {LATER}")), "+OK");
                for keyspace in [&restore(&r.snapshot()), &r.keyspace] {
                    check_permissions(keyspace, &format!("{rules} {LATER}"));
                }
                r.keyspace.content_digest()
            });
            assert_eq!(digests[0], digests[1]);
        }
    }
}

#[test]
fn generic_commands_know_the_types() {
    let document = format!("JSON.SET k $ [1,2,3,4,5,6,\"{}\"]", "x".repeat(100_000));
    for (build, name) in [
        (&*document, "ReJSON-RL"),
        ("BF.RESERVE k 0.01 100000", "MBbloom--"),
        ("CF.RESERVE k 100000", "MBbloomCF"),
    ] {
        let mut r = Replica::new(1);
        r.exec(&[], &[build, "SET other 1"]);
        for name in [name, &name.to_lowercase()] {
            assert_eq!(r.run(0, &format!("SCAN 0 TYPE {name}")), r#"["0", ["k"]]"#);
        }
        let bytes: usize = r.run(0, "MEMORY USAGE k").parse().unwrap();
        assert!((100_000..150_000).contains(&bytes), "{name}: {bytes}");
        assert_eq!(r.run(0, "OBJECT ENCODING k"), r#""raw""#);
        assert!(r.run(0, "DEBUG OBJECT k").contains("encoding:raw"));
        for line in ["SORT k", "GET k", "HTTL k FIELDS 1 a", "ZUNION 1 k", "GETLEASE k 100"] {
            assert!(r.run(0, line).starts_with("-WRONGTYPE"), "{name}: {line}");
        }
    }
}

/// Sessions limit the reads in flight by these estimates, and execute only small reads in the event loop.
#[test]
fn no_reply_is_much_larger_than_its_estimate() {
    let mut r = Replica::new(1);
    r.run(0, &format!("JSON.SET k $ {}\"{}\"{}", "[".repeat(50), "x".repeat(5000), "]".repeat(50)));
    r.run(0, "BF.RESERVE f 0.01 100000");
    for (line, is_small) in [
        ("JSON.GET k $[0]", true),
        ("JSON.GET k $..*", false),
        ("JSON.GET k INDENT aaaaaaaaaa", false),
        ("BF.EXISTS f a", true),
        ("BF.SCANDUMP f 1", false),
    ] {
        let args = Vec::from_iter(line.split(' ').map(str::as_bytes));
        let estimate = r.keyspace.reply_estimate(0, args[1], resolve(&args).unwrap(), &args);
        let mut reply = Vec::new();
        r.keyspace.read(0, &args, r.time_ms, 0, &mut Reply::new(&mut reply, Protocol::Resp2));
        assert!(reply.len() < estimate + 200 && (estimate < 16_000) == is_small, "{line}: {estimate}");
    }
}

#[test]
fn the_deepest_reply_passes_through_scripts_and_once() {
    let mut r = Replica::new(1);
    assert_eq!(r.run(0, &format!("JSON.SET k $ {}1{}", "[".repeat(127), "]".repeat(127))), "+OK");
    let (direct, session) = (r.run(0, "JSON.RESP k $"), r.run(0, "ONCE"));
    let once = format!("ONCE {session} 1 JSON.RESP k $");
    for line in ["EVAL return(redis.call('JSON.RESP','k','$')) 0", &once, &once] {
        assert_eq!(r.run(0, line), direct, "{line}");
    }
}
