//! Every pair of write commands of a type, generated from the command table, runs concurrently in two
//! regions.
//!
//! A lost write converges too. So the result must be that of one of the two serial orders, or have exactly
//! the changes of both writes, or a conflict must be listed.

use std::collections::{BTreeMap, BTreeSet};

use quorate_keyspace::Random;
use quorate_keyspace::batch::BatchBuilder;
use quorate_keyspace::command::{Argument, ArgumentFlags, Command, Flags, Group as Family, Merge, table};
use quorate_keyspace::regions::Reason;
use quorate_resp::{Protocol, Value, ValueDecoder, ValueLimits};

use super::group::Group;
use super::{EAST, WEST};
use crate::replica::{Replica, START_MS};

/// The families of each type, and the command that creates a key of it.
const TYPES: [(&[Family], &str); 10] = [
    (&[Family::String, Family::Bitmap], "SET KEY 10"),
    (&[Family::Hyperloglog], "PFADD KEY a b"),
    (&[Family::List], "RPUSH KEY a b a c"),
    (&[Family::Set], "SADD KEY a b"),
    (&[Family::Hash], "HSET KEY a 1 b 2;HEXPIRE KEY 50000 FIELDS 1 a"),
    (&[Family::SortedSet], "ZADD KEY 1 a 2 b"),
    (&[Family::Geo], "GEOADD KEY 1 1 a 2 2 b"),
    (&[Family::Stream], "XADD KEY 1-1 a 1;XADD KEY 2-1 b 2"),
    (&[Family::Json], r#"JSON.SET KEY $ {"n":3,"s":"x","t":true,"a":[1,2,3],"o":{"n":1}}"#),
    (&[Family::Bloom], "BF.MADD KEY a b"),
];
/// They change no value that another region has: a cache lease stays in its region, and the others refuse
/// shared keys or have no effect.
const WITHOUT_EFFECT: [&str; 4] = ["getlease", "migrate", "pfdebug", "pfcount"];
/// Stand for the key that both commands write, and for a second key that they have in common.
const KEYS: [&str; 2] = ["KEY", "OTHER"];

type Line = Vec<Vec<u8>>;
/// What keys hold, as counted items: the elements of a list, a member, the thousandths of a number.
type Items = BTreeMap<String, i64>;

fn writes() -> impl Iterator<Item = (&'static Command, Merge)> {
    let all = table::all().flat_map(|command: &Command| std::iter::once(command).chain(command.subcommands));
    all.filter(|command| !command.flags.contains(Flags::INTERNAL))
        .filter_map(|command| Some((command, command.merge_rule()?)))
}

/// Whether a command writes keys of every type. Those of the server's family are `RESTORE-ASKING` and the
/// like.
fn is_generic(command: &Command) -> bool {
    [Family::Generic, Family::Server].contains(&command.group)
}

/// Builds command lines from few values, so that two of them often touch the same member.
struct Generator {
    random: Random,
    payload: Vec<u8>,
}

impl Generator {
    fn one_of(&mut self, words: &[&str]) -> Vec<u8> {
        words[self.random.below(words.len() as u64) as usize].into()
    }

    fn line(&mut self, command: &Command) -> Line {
        let mut line = Line::from_iter(command.name.split('|').map(Into::into));
        command.arguments.iter().for_each(|argument| self.argument(argument, &mut line));
        line
    }

    fn argument(&mut self, argument: &Argument, line: &mut Line) {
        if argument.flags.contains(ArgumentFlags::OPTIONAL) && self.random.below(5) < 3 {
            return;
        }
        line.extend((!argument.token.is_empty()).then(|| argument.token.into()));
        let is_stream = line[0][0] == b'x';
        let word = match (argument.name, argument.kind) {
            (_, "pure-token") => return,
            (_, "block") => return argument.arguments.iter().for_each(|part| self.argument(part, line)),
            (_, "oneof") => {
                let chosen = self.random.below(argument.arguments.len() as u64) as usize;
                return self.argument(&argument.arguments[chosen], line);
            }
            (_, "key") => self.one_of(&KEYS),
            ("path", _) => self.one_of(&["$", "$.n", "$.s", "$.t", "$.a", "$.a[0]", "$.o", "$..n", "$.*"]),
            ("json", _) => self.one_of(&["7", r#""y""#, r#"{"n":null,"m":2}"#]),
            ("number" | "capacity", _) => self.one_of(&["2", "7"]),
            (name, "double") if name.starts_with("error") => b"0.001".to_vec(),
            (name, _) if name.starts_with("num") => b"1".to_vec(),
            ("serialized-value", _) => self.payload.clone(),
            ("seconds" | "period", _) => self.one_of(&["10000", "90000"]),
            ("milliseconds", _) => self.one_of(&["10000000", "90000000"]),
            (name, "unix-time") if name.contains("milli") => (START_MS + 70_000_000).to_string().into(),
            (_, "unix-time") => (START_MS / 1000 + 70_000).to_string().into(),
            ("ttl" | "timeout", _) => b"0".to_vec(),
            ("db" | "destination-db", _) => b"1".to_vec(),
            ("encoding", _) => b"u8".to_vec(),
            ("radius" | "width" | "height", _) => b"9000000".to_vec(),
            ("id" | "threshold" | "last-id", _) if is_stream => self.one_of(&["1-1", "2-1", "7-1", "1"]),
            ("min" | "max", "string") => self.one_of(&["[a", "[b", "0", "1"]),
            ("member" | "field" | "element" | "pivot" | "item", _) => self.one_of(&["a", "a", "b", "n"]),
            (_, "integer") => self.one_of(&["0", "1", "1", "2", "-1", "-2", "11"]),
            (_, "double") => self.one_of(&["1", "2", "7"]),
            _ => self.one_of(&["1", "10", "7"]),
        };
        line.push(word);
    }
}

fn read(replica: &Replica, db: usize, line: &str) -> Value {
    let (mut out, mut decoder) = (Vec::new(), ValueDecoder::new(ValueLimits::default()));
    let (args, time_ms) = (Vec::from_iter(line.split(' ').map(str::as_bytes)), replica.keyspace.time_ms());
    replica.keyspace.read(
        db,
        &args,
        time_ms,
        0,
        &mut quorate_keyspace::Reply::new(&mut out, Protocol::Resp2),
    );
    decoder.feed(&out);
    decoder.next().unwrap().unwrap()
}

fn text(value: &Value) -> String {
    value.as_bytes().map_or_else(|| format!("{value:?}"), |bytes| bytes.escape_ascii().to_string())
}

/// The items of the keys of a pair, and the order of their lists. The runs differ in their times, so TTLs are
/// rounded.
fn contents(replica: &Replica, pair: usize) -> (Items, String) {
    let (mut items, mut order) = (Items::new(), String::new());
    for (db, name) in [0, 1].into_iter().flat_map(|db| KEYS.map(|name| (db, name))) {
        let read = |line: &str| read(replica, db, &line.replace("KEY", &format!("{name}:{pair}")));
        let kind = text(&read("TYPE KEY"));
        let mut add = |item: String, value: Option<&Value>| {
            let number = value.and_then(Value::as_str).and_then(|text| text.parse::<f64>().ok());
            let shown = value.filter(|_| number.is_none()).map(text).unwrap_or_default();
            *items.entry(format!("{db} {name} {item}{shown}")).or_default() += 1;
            // A rate limiter stores a time in microseconds.
            let scaled = |number: f64| {
                if number > 1e15 && kind == "string" { (number / 5e8).round() } else { number * 1000.0 }
            };
            items
                .extend(number.map(|number| (format!("{db} {name} value of {item}"), scaled(number) as i64)));
        };
        let rounded = |ttl: &Value| ttl.as_int().filter(|ms| *ms > 0).map(|ms| (ms + 2_500_000) / 5_000_000);
        let all = |line: &str| read(line).as_array().unwrap().to_vec();
        let members = match &*kind {
            "none" => continue,
            "string" if text(&read("GETRANGE KEY 0 3")) == "HYLL" => {
                vec![("estimate".to_owned(), Some(read("GETRANGE KEY 16 -1")))]
            }
            "string" => vec![("string".to_owned(), Some(read("GET KEY")))],
            "list" => {
                let elements = Vec::from_iter(all("LRANGE KEY 0 -1").iter().map(text));
                order += &format!("{elements:?}");
                elements.into_iter().map(|element| (format!("element {element}"), None)).collect()
            }
            "ReJSON-RL" => vec![("document".to_owned(), Some(read("JSON.GET KEY $")))],
            "MBbloom--" => {
                let has = |item: &&str| read(&format!("BF.EXISTS KEY {item}")).as_int() == Some(1);
                ["a", "b", "n"]
                    .into_iter()
                    .filter(has)
                    .chain(["filter"])
                    .map(|item| (item.to_owned(), None))
                    .collect()
            }
            "set" => all("SMEMBERS KEY").iter().map(|member| (text(member), None)).collect(),
            "stream" => {
                let entry = |entry: &Value| {
                    let [id, fields] = entry.as_array().unwrap() else { panic!("{entry:?}") };
                    (
                        format!(
                            "element {} {fields:?}",
                            Some(text(id)).filter(|id| id.len() < 9).unwrap_or_default()
                        ),
                        None,
                    )
                };
                let (entries, info) = (all("XRANGE KEY - +"), all("XINFO STREAM KEY"));
                let last_id = info
                    .chunks(2)
                    .find(|field| text(&field[0]) == "last-generated-id")
                    .map(|field| text(&field[1]));
                // XSETID changes nothing else.
                order += &last_id.filter(|id| id.len() < 9).unwrap_or_default();
                entries.iter().map(entry).collect()
            }
            _ => {
                let pairs = all(if kind == "hash" { "HGETALL KEY" } else { "ZRANGE KEY 0 -1 WITHSCORES" });
                pairs.chunks(2).map(|pair| (text(&pair[0]), Some(pair[1].clone()))).collect()
            }
        };
        let member_ttl =
            [("hash", "HPTTL KEY FIELDS"), ("set", "SPTTL KEY MEMBERS"), ("zset", "ZPTTL KEY MEMBERS")];
        for (member, value) in members {
            let ttl = member_ttl
                .iter()
                .find(|(of, _)| *of == kind)
                .map(|(_, line)| all(&format!("{line} 1 {member}")));
            if let Some(ttl) = ttl.and_then(|ttls| rounded(&ttls[0])) {
                add(format!("TTL of {member} {ttl}"), None);
            }
            add(member, value.as_ref());
        }
        if let Some(ttl) = rounded(&read("PTTL KEY")) {
            add(format!("TTL {ttl}"), None);
        }
    }
    items.retain(|_, count| *count != 0);
    (items, order)
}

/// The items with the changes of both writes. Two writes that add or remove the same member do so once.
fn with_both_changes(before: &Items, east: &Items, west: &Items) -> Items {
    let count = |items: &Items, item: &String| items.get(item).copied().unwrap_or(0);
    let merged = |item: &String| {
        let sum = count(east, item) + count(west, item) - count(before, item);
        let is_member = !item.contains("value of") && !item.contains("element");
        let is_removed = item.contains("value of")
            && count(before, item) != 0
            && count(east, item) == 0
            && count(west, item) == 0;
        (
            item.clone(),
            if is_member {
                sum.clamp(0, 1)
            } else if is_removed || item.contains("element") && sum < 0 {
                0
            } else {
                sum
            },
        )
    };
    let all = [before, east, west].into_iter().flat_map(Items::keys).map(merged);
    let all = Items::from_iter(all.filter(|(_, count)| *count != 0));
    // The TTL of a member goes with it.
    let has_member = |item: &String| {
        let of = item.rsplit_once(' ').map(|(of, _)| of.replace("TTL of ", ""));
        !item.contains("TTL of ") || of.is_some_and(|member| all.contains_key(&member))
    };
    let mut all = Items::from_iter(all.clone().into_iter().filter(|(item, _)| has_member(item)));
    // A key that one write has emptied keeps the TTL that the other one saw (R167).
    for (emptied, other) in [(east, west), (west, east)] {
        for item in other.keys().filter(|item| !item.contains("TTL of ")) {
            let Some((key, _)) = item.split_once("TTL ") else { continue };
            let has_key = |items: &Items| items.keys().any(|item| item.starts_with(key));
            if !has_key(emptied) && has_key(&all) {
                all.insert(item.clone(), 1);
            }
        }
    }
    all
}

/// One entry with a line for each pair.
fn batch<'a>(lines: impl IntoIterator<Item = (usize, &'a Line)>) -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    for (pair, line) in lines {
        let named = |word: &Vec<u8>| match KEYS.iter().find(|key| key.as_bytes() == word) {
            Some(key) => format!("{key}:{pair}").into_bytes(),
            None => word.clone(),
        };
        let words = Vec::from_iter(line.iter().map(named));
        let words = Vec::from_iter(words.iter().map(Vec::as_slice));
        // In a transaction it does not block.
        if words[0][0] == b'b'
            && writes().any(|(command, _)| {
                command.name.as_bytes() == words[0] && command.flags.contains(Flags::BLOCKING)
            })
        {
            batch.begin_transaction(&[], 1);
            batch.step_command(0, &words);
        } else {
            batch.command(0, &words);
        }
    }
    batch
}

/// The commands that create these keys.
fn setup(create: &str, keys: &[&str]) -> Vec<Line> {
    let lines = keys.iter().flat_map(|key| create.split(';').map(move |line| line.replace("KEY", key)));
    lines.map(|line| line.split(' ').map(Into::into).collect()).collect()
}

/// The states before a pair: both keys exist, only the second one does, or both have TTLs.
fn starts(create: &str) -> [Vec<Line>; 3] {
    let with_ttls =
        format!("{create};EXPIRE KEY 50000;SEXPIRE KEY 50000 MEMBERS 1 a;ZEXPIRE KEY 50000 MEMBERS 1 a");
    [setup(create, &KEYS), setup(create, &KEYS[1..]), setup(&with_ttls, &KEYS)]
}

/// A server that has run these lines for one pair, with its last reply.
fn server_after(lines: &[&Line]) -> (Replica, String) {
    let mut server = Replica::new(0);
    let reply = server.apply(batch(lines.iter().map(|line| (0, *line)))).pop().unwrap_or_default();
    (server, reply)
}

/// Up to `most` lines of a command that change KEY, with different options if it has any.
fn forms(command: &'static Command, create: &str, most: usize) -> Vec<Line> {
    let payload = read(&server_after(&Vec::from_iter(&setup(create, &["KEY"]))).0, 0, "DUMP KEY:0");
    let mut generator =
        Generator { random: Random::new(most as u64), payload: payload.as_bytes().unwrap().to_vec() };
    let starts = starts(create);
    let of_key = |server: &Replica| {
        let (items, order) = contents(server, 0);
        let last_id = (command.group == Family::Stream).then_some(order);
        (Vec::from_iter(items.into_iter().filter(|(item, _)| item.starts_with("0 KEY"))), last_id)
    };
    let unchanged = starts.each_ref().map(|start| of_key(&server_after(&Vec::from_iter(start)).0));
    let (mut found, mut seen) = (BTreeMap::<Line, Vec<Line>>::new(), BTreeSet::new());
    for line in std::iter::repeat_with(|| generator.line(command))
        .take(40 * most.max(3))
        .filter(|line| seen.insert(line.clone()))
    {
        let changes = |(start, before): (&Vec<Line>, _)| {
            of_key(&server_after(&Vec::from_iter(start.iter().chain([&line]))).0) != before
        };
        let options = line[1..].iter().filter(|word| {
            word.iter().all(u8::is_ascii_uppercase) && !KEYS.iter().any(|key| key.as_bytes() == *word)
        });
        let same = found.entry(options.cloned().collect()).or_default();
        if same.len() < most && starts.iter().zip(unchanged.clone()).any(changes) {
            same.push(line);
        }
    }
    let mut by_options = Vec::from_iter(found.into_values());
    by_options.sort_by_key(|lines| lines.first().map(Vec::len));
    (0..most)
        .flat_map(|turn| by_options.iter().filter_map(move |lines| lines.get(turn).cloned()))
        .take(most)
        .collect()
}

/// Runs the pairs after these commands, and describes those that lose a write without a conflict.
fn unlisted_losses(start: &[Line], pairs: &[[&(&'static Command, Line); 2]]) -> Vec<String> {
    let all = 0..pairs.len();
    let create = || batch(all.clone().flat_map(|pair| start.iter().map(move |line| (pair, line))));
    let side = |r: usize| batch(pairs.iter().map(|pair| &pair[r].1).enumerate());
    let serial = [[EAST, WEST], [WEST, EAST]].map(|order| {
        let mut server = Replica::new(0);
        [create(), side(order[0]), side(order[1])].into_iter().for_each(|batch| _ = server.apply(batch));
        server
    });
    let mut group = Group::new(2);
    group.apply(EAST, create());
    group.settle();
    let before = contents(&group.regions[EAST].leader, 0).0;
    group.cut(EAST, WEST);
    let alone = [EAST, WEST].map(|r| {
        group.apply(r, side(r));
        Vec::from_iter(all.clone().map(|pair| contents(&group.regions[r].leader, pair).0))
    });
    group.heal();
    group.settle();
    let mut listed = BTreeMap::<usize, BTreeSet<Reason>>::new();
    for conflict in group.regions[EAST].leader.keyspace.conflicts(None, usize::MAX, |_| true).unwrap() {
        let key = String::from_utf8(conflict.key).unwrap();
        listed.entry(key.split_once(':').unwrap().1.parse().unwrap()).or_default().insert(conflict.reason);
    }
    let judge = |pair: usize| {
        let [merged, in_west] = [EAST, WEST].map(|r| contents(&group.regions[r].leader, pair));
        let [(east, _), (west, _)] = pairs[pair];
        let combines = [east, west].map(|command| command.merge_rule()) == [Some(Merge::Combines); 2];
        let fault = match listed.get(&pair) {
            _ if merged != in_west => "the regions differ",
            Some(reasons) if combines && reasons.contains(&Reason::Overwritten) => "both should combine",
            Some(_) => return None,
            None if serial.iter().any(|server| contents(server, pair) == merged) => return None,
            None if merged.0 == with_both_changes(&before, &alone[EAST][pair], &alone[WEST][pair]) => {
                return None;
            }
            None => "a write is lost",
        };
        let [east, west] = pairs[pair].map(|(_, line)| line.join(&b' ').escape_ascii().to_string());
        Some(format!("{fault}: {east} | {west} gives {merged:?} after {} commands", start.len()))
    };
    all.clone().filter_map(judge).collect()
}

/// `QUORATE_REGION_FORMS` raises the number of lines for each command.
fn check_type(families: &[Family], create: &str) {
    let most = std::env::var("QUORATE_REGION_FORMS").map_or(2, |count| count.parse().unwrap());
    let mut lines = Vec::new();
    for (command, rule) in
        writes().filter(|(command, _)| !command.keys.is_empty() && !WITHOUT_EFFECT.contains(&command.name))
    {
        let is_own = families.contains(&command.group);
        if rule < Merge::NeedsHome && (is_own || is_generic(command)) {
            // The options of a command decide its rule, and those of keys are the same for all types.
            let found = forms(
                command,
                create,
                if is_own && command.arguments.len() > 3 {
                    2 * most
                } else if is_own {
                    most
                } else {
                    most / 2
                },
            );
            assert!(!found.is_empty() || command.name == "sort", "no line of {} changes a key", command.name);
            lines.extend(found.into_iter().map(|line| (command, line)));
        }
    }
    let pairs = Vec::from_iter(lines.iter().flat_map(|east| lines.iter().map(move |west| [east, west])));
    let starts = starts(create);
    let losses = Vec::from_iter(
        starts.iter().flat_map(|start| pairs.chunks(2000).flat_map(|some| unlisted_losses(start, some))),
    );
    assert!(
        losses.is_empty(),
        "{} of {} pairs:\n{}",
        losses.len(),
        starts.len() * pairs.len(),
        losses[..losses.len().min(30)].join("\n")
    );
}

#[test]
fn no_pair_of_string_writes_loses_one_unlisted() {
    TYPES[..2].iter().for_each(|(families, create)| check_type(families, create));
}

#[test]
fn no_pair_of_list_or_stream_writes_loses_one_unlisted() {
    [TYPES[2], TYPES[7]].iter().for_each(|(families, create)| check_type(families, create));
}

#[test]
fn no_pair_of_set_or_hash_writes_loses_one_unlisted() {
    TYPES[3..5].iter().for_each(|(families, create)| check_type(families, create));
}

#[test]
fn no_pair_of_sorted_set_writes_loses_one_unlisted() {
    let (families, create) = TYPES[5];
    check_type(families, create);
}

#[test]
#[ignore = "extended"]
fn no_pair_of_geo_writes_loses_one_unlisted() {
    let (families, create) = TYPES[6];
    check_type(families, create);
}

#[test]
fn no_pair_of_document_or_filter_writes_loses_one_unlisted() {
    TYPES[8..].iter().for_each(|(families, create)| check_type(families, create));
}

#[test]
fn the_manual_has_the_merge_rule_of_every_write() {
    let manual = include_str!("../../../../docs/reference/active-active.md");
    let covered = |command: &Command| {
        is_generic(command) || TYPES.iter().any(|(families, _)| families.contains(&command.group))
    };
    let titles = [
        (Merge::Combines, "Combines"),
        (Merge::Overwrites, "Overwrites"),
        (Merge::Conditional, "Conditional"),
        (Merge::NeedsHome, "Needs a home"),
    ];
    let row = |(rule, title): (Merge, &str)| {
        let commands = Vec::from_iter(
            writes().filter(|(command, other)| *other == rule && !WITHOUT_EFFECT.contains(&command.name)),
        );
        let untested = commands
            .iter()
            .find(|(command, _)| rule < Merge::NeedsHome && !command.keys.is_empty() && !covered(command));
        assert!(untested.is_none(), "{:?} needs a row in TYPES", untested.map(|(command, _)| command.name));
        let names = BTreeSet::from_iter(
            commands.iter().map(|(command, _)| command.name.replace('|', " ").to_uppercase()),
        );
        format!("- **{title}:** `{}`.", Vec::from_iter(names).join("`, `"))
    };
    let rows = titles.map(row).join("\n");
    assert!(manual.contains(&rows), "the manual needs these lines:\n{rows}");
}
