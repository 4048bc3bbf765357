//! ACL checks cover exactly the keys that a command uses, for every command in the table and any argument
//! order. An unchecked key does not influence the command, and the command does not change it.

mod lines;
use lines::Lines;
use quorate_keyspace::acl::Acl;
use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::command::{Command, Flags, Group, Handler, resolve, table};

use crate::replica::Replica;

/// How a key is when a command begins.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Content {
    Usual,
    Other,
    Missing,
    OtherType,
}

/// Puts a value of the type that a family of commands wants under a key.
fn fill(batch: &mut BatchBuilder, group: Group, key: &str, content: Content, words: &[String]) {
    let mut run = |line: &[&str]| {
        batch.command(0, &line.iter().map(|word| word.as_bytes()).collect::<Vec<_>>());
    };
    let usual = content == Content::Usual;
    match (content, group) {
        (Content::Missing, _) => {}
        (Content::OtherType, Group::Hash) => run(&["SET", key, "5"]),
        (Content::OtherType, _) => run(&["HSET", key, "f", "v"]),
        (_, Group::List | Group::Generic) => run(&["RPUSH", key, "1", if usual { "3" } else { "4" }, "2"]),
        (_, Group::Set) => run(&["SADD", key, "1", "a", if usual { "b" } else { "c" }]),
        (_, Group::Hash) => run(&["HSET", key, "a", if usual { "1" } else { "2" }, "1", "5"]),
        (_, Group::SortedSet) => run(&["ZADD", key, "1", "a", if usual { "2" } else { "3" }, "b"]),
        (_, Group::Stream) => {
            run(&["XADD", key, if usual { "1-1" } else { "1-2" }, "f", "v"]);
            words.iter().for_each(|group| run(&["XGROUP", "CREATE", key, group, "0"]));
        }
        (_, Group::Geo) => {
            let mut line = vec!["GEOADD", key];
            words.iter().for_each(|member| line.extend(["0.5", if usual { "0.5" } else { "0.6" }, member]));
            run(&line);
        }
        (_, Group::Hyperloglog) => run(&["PFADD", key, if usual { "x" } else { "y" }]),
        (_, Group::Json) => {
            run(&["JSON.SET", key, "$", if usual { r#"[1,"a",true,[1],{"a":1}]"# } else { "[2]" }])
        }
        (_, Group::Bloom) => run(&["BF.MADD", key, "a", if usual { "b" } else { "1" }]),
        (_, Group::Cuckoo) => run(&["CF.INSERT", key, "ITEMS", "a", if usual { "b" } else { "1" }]),
        _ => run(&["SET", key, if usual { "1" } else { "2" }]),
    }
}

/// A user with access to every key except `but`; `more` gives its permissions on that key.
fn all_but(words: &[String], but: &str, more: Option<&str>) -> Acl {
    let others = words.iter().filter(|word| *word != but).map(|word| format!("~{word}"));
    let rules: Vec<String> = ["+@all".to_owned(), "allchannels".to_owned()]
        .into_iter()
        .chain(others)
        .chain(more.map(|access| format!("%{access}~{but}")))
        .collect();
    let rules: Vec<&[u8]> = rules.iter().map(|rule| rule.as_bytes()).collect();
    let mut acl = Acl::default();
    acl.set(b"u", &rules, true).map_err(|error| error.error().text().to_owned()).unwrap();
    acl
}

/// What a command line did: its answer, and what is in each key.
#[derive(Debug, PartialEq)]
struct Outcome {
    answer: String,
    before: Vec<String>,
    after: Vec<String>,
}

fn run(group: Group, line: &[&[u8]], words: &[String], content: impl Fn(usize) -> Content) -> Outcome {
    let mut replica = Replica::new(1);
    let mut batch = BatchBuilder::new();
    words.iter().enumerate().for_each(|(n, key)| fill(&mut batch, group, key, content(n), words));
    replica.apply(batch);
    let dump = |replica: &Replica| -> Vec<String> {
        let read =
            |key: &String| replica.read(0, &format!("DUMP {key}"), replica.time_ms).expect("no deadline");
        words.iter().map(read).collect()
    };
    let before = dump(&replica);
    let mut batch = BatchBuilder::new();
    batch.begin_transaction(&[], 1);
    batch.step_command(0, line);
    let answer = replica.apply(batch).pop().expect("one answer");
    Outcome { answer, before, after: dump(&replica) }
}

/// The commands with keys that a replica executes. Commands in scripts are checked when they are called.
fn commands() -> impl Iterator<Item = &'static Command> {
    let every = table::all().flat_map(|command| std::iter::once(command).chain(command.subcommands));
    every.filter(|command| {
        let is_here = !matches!(command.handler, Handler::Session | Handler::Container);
        is_here && !command.keys.is_empty() && command.group != Group::Scripting
    })
}

#[test]
fn every_key_that_a_command_uses_is_checked() {
    let mut wrong = Vec::new();
    for command in commands() {
        let mut lines = Lines::of(command, 7);
        let rounds = if command.flags.contains(Flags::MOVABLEKEYS) { 20 } else { 2 };
        for round in 0..rounds {
            let line = lines.next(command);
            let args: Vec<&[u8]> = line.iter().map(|word| word.as_bytes()).collect();
            if !resolve(&args).is_ok_and(|found| std::ptr::eq(found, command)) {
                continue;
            }
            let words: Vec<String> = lines.words.iter().filter(|word| line.contains(word)).cloned().collect();
            let may = |word: &String, more| {
                all_but(&words, word, more).get(b"u").expect("there").check(command, &args).is_ok()
            };
            let is_judged: Vec<bool> = words.iter().map(|word| !may(word, None)).collect();
            // What a group has read is, as in Redis, no change of the stream.
            let only_read = |n: usize| command.name != "xreadgroup" && may(&words[n], Some("R"));
            let one = run(command.group, &args, &words, |_| Content::Usual);
            let changed = [Content::Other, Content::Missing, Content::OtherType][round % 3];
            let other =
                run(command.group, &args, &words, |n| if is_judged[n] { Content::Usual } else { changed });
            let stays = (0..words.len()).all(|n| one.before[n] == one.after[n] || !only_read(n));
            let same = (0..words.len()).all(|n| match is_judged[n] {
                true => one.after[n] == other.after[n],
                false => other.before[n] == other.after[n],
            });
            if !stays || !same || one.answer != other.answer {
                wrong.push(format!("{} => {} / {}", line.join(" "), one.answer, other.answer));
            }
        }
    }
    assert!(wrong.is_empty(), "{} lines use a key that is not judged:\n{}", wrong.len(), wrong.join("\n"));
}

/// Commands that use the key `x`, which the first release did not check.
const USE_X: [&str; 4] = [
    "SORT l STORE by STORE x",
    "GEORADIUS g 0 0 1 km STORE a STORE x",
    "GEORADIUSBYMEMBER g m 1 km COUNT 1 STOREDIST a STORE b STOREDIST x",
    "XREADGROUP COUNT 1 GROUP g streams streams x >",
];

/// Whether a user with access to every key but `x` may run a command, in a transaction and from a script.
fn may_use_x(level: u16, line: &str) -> [bool; 2] {
    let mut r = Replica::at_level(level, 1);
    r.run(0, "RPUSH l 1");
    r.run(0, "GEOADD g 0 0 m");
    r.run(0, "ACL SETUSER u on nopass +@all ~a ~b ~l ~g ~by ~streams");
    let user = r.keyspace.users().get(b"u").expect("there").number();
    let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let mut batch = BatchBuilder::new();
    batch.open_transaction(user, 0);
    batch.open_steps(1);
    batch.step_command(0, &words);
    let script: [&[u8]; 3] = [b"EVAL", b"return redis.pcall(unpack(ARGV))", b"0"];
    batch.command_by(user, 0, &[&script, &words[..]].concat());
    let answers = r.apply(batch);
    [0, 1].map(|n| !answers[n].to_lowercase().contains("no permission"))
}

#[test]
fn entries_of_an_older_level_are_checked_as_before() {
    for line in USE_X {
        assert_eq!(may_use_x(5, line), [true; 2], "{line}");
        assert_eq!(may_use_x(6, line), [false; 2], "{line}");
    }
}
