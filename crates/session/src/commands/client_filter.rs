//! The filters of CLIENT LIST and CLIENT KILL: those of Redis and of Valkey. A connection must match all of
//! them.

use std::collections::{BTreeMap, BTreeSet};

use quorate_keyspace::CommandError;
use quorate_resp::parse_integer;

use super::Cx;
use super::acl::no_such_user;
use crate::connection::Connection;
use crate::connection::describe::{flags, text};

/// The flags that Valkey knows. Some of them match no connection here.
const FLAGS: &[u8] = b"OSMPxbtRBdcuAUreTIiEN";

/// The command that has the filters.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    List,
    Kill,
}

type Test<'a> = Box<dyn Fn(&Connection) -> bool + 'a>;

/// The tests by the names of their options. A repeated option replaces the earlier one.
pub(super) struct Filter<'a>(BTreeMap<String, Test<'a>>);

impl<'a> Filter<'a> {
    pub(super) fn parse(cx: &Cx<'_>, purpose: Purpose, mut words: &[&'a [u8]]) -> Result<Self, CommandError> {
        let mut tests = BTreeMap::new();
        if purpose == Purpose::Kill {
            tests.insert("skipme".to_owned(), test_of(cx, "skipme", b"yes")?);
        }
        while let Some(option) = words.split_off_first() {
            let option = text(option).to_ascii_lowercase();
            let negated =
                option.strip_prefix("not-").filter(|name| !matches!(*name, "skipme" | "maxage" | "idle"));
            let test = match negated.unwrap_or(&option) {
                _ if words.is_empty() => return Err(CommandError::SYNTAX),
                "id" => take_ids(purpose, &mut words)?,
                name => test_of(cx, name, words.split_off_first().ok_or(CommandError::SYNTAX)?)?,
            };
            let test: Test<'a> = if negated.is_some() { Box::new(move |c| !test(c)) } else { test };
            tests.insert(option, test);
        }
        Ok(Self(tests))
    }

    pub(super) fn matches(&self, connection: &Connection) -> bool {
        self.0.values().all(|test| test(connection))
    }
}

/// Takes one or more client IDs. The errors are those of Redis.
fn take_ids<'a>(purpose: Purpose, words: &mut &[&[u8]]) -> Result<Test<'a>, CommandError> {
    let (least, invalid) = match purpose {
        Purpose::List => (0, CommandError::fixed("ERR Invalid client ID")),
        Purpose::Kill => (1, CommandError::fixed("ERR client-id should be greater than 0")),
    };
    let ids: Vec<i64> = words.iter().map_while(|word| parse_integer(word)).collect();
    *words = &words[ids.len()..];
    // A single remaining word cannot be a filter.
    if ids.is_empty() || ids.iter().any(|id| *id < least) || purpose == Purpose::List && words.len() == 1 {
        return Err(invalid);
    }
    let ids: BTreeSet<u64> = ids.into_iter().map(i64::cast_unsigned).collect();
    Ok(Box::new(move |c| ids.contains(&c.id)))
}

fn test_of<'a>(cx: &Cx<'_>, option: &str, value: &'a [u8]) -> Result<Test<'a>, CommandError> {
    // An empty value stands for a field that is not set, and matches nothing.
    let is = move |field: &[u8]| !field.is_empty() && field == value;
    Ok(match option {
        "addr" => Box::new(move |c| is(c.peer.addr.as_bytes())),
        "laddr" => Box::new(move |c| is(c.peer.local_addr.as_bytes())),
        "ip" => Box::new(move |c| c.peer.tcp_addr().is_some_and(|addr| is(addr.ip().to_string().as_bytes()))),
        "name" => Box::new(move |c| is(&c.peer.name.borrow())),
        "lib-name" => Box::new(move |c| is(&c.peer.lib_name.borrow())),
        "lib-ver" => Box::new(move |c| is(&c.peer.lib_ver.borrow())),
        "user" => {
            let user = cx.node.access.users().get(value).ok_or_else(|| no_such_user(value))?.number();
            Box::new(move |c| c.auth.user.get() == user)
        }
        "type" => match text(value).to_ascii_lowercase().as_str() {
            "normal" => Box::new(|c| c.subscriptions.borrow().is_empty()),
            "pubsub" => Box::new(|c| !c.subscriptions.borrow().is_empty()),
            "master" | "primary" | "replica" | "slave" => Box::new(|_| false),
            kind => return Err(CommandError::new(format!("ERR Unknown client type '{kind}'"))),
        },
        "skipme" => match (text(value).to_ascii_lowercase().as_str(), cx.connection.id) {
            ("yes", me) => Box::new(move |c| c.id != me),
            ("no", _) => Box::new(|_| true),
            _ => return Err(CommandError::SYNTAX),
        },
        "maxage" => {
            let least = parse_seconds(option, value)?;
            Box::new(move |c| c.since.elapsed().as_secs() >= least)
        }
        "idle" => {
            let least = parse_seconds(option, value)?;
            Box::new(move |c| c.last_active.get().elapsed().as_secs() >= least)
        }
        "db" => {
            let db = parse_db(value, cx.node.databases())?;
            Box::new(move |c| c.db.get() == db)
        }
        "flags" => {
            let wanted = parse_letters(option, value, FLAGS)?;
            Box::new(move |c| wanted.is_subset(&flags(c).bytes().collect()))
        }
        "capa" => {
            let wanted = parse_letters(option, value, b"r")?;
            Box::new(move |c| wanted.is_empty() || c.peer.has_redirect_capability.get())
        }
        _ => return Err(CommandError::SYNTAX),
    })
}

fn parse_seconds(option: &str, value: &[u8]) -> Result<u64, CommandError> {
    match parse_integer(value) {
        Some(seconds @ 1..) => Ok(seconds.cast_unsigned()),
        Some(_) => Err(CommandError::new(format!("ERR {option} should be greater than 0"))),
        None => Err(CommandError::new(format!("ERR {option} is not an integer or out of range"))),
    }
}

fn parse_db(value: &[u8], databases: usize) -> Result<usize, CommandError> {
    let db = parse_integer(value).ok_or(CommandError::fixed("ERR DB is not an integer or out of range"))?;
    let db = usize::try_from(db).ok().filter(|db| *db < databases);
    db.ok_or_else(|| CommandError::new(format!("ERR DB number should be between 0 and {}", databases - 1)))
}

fn parse_letters(option: &str, value: &[u8], known: &[u8]) -> Result<BTreeSet<u8>, CommandError> {
    if value.iter().all(|letter| known.contains(letter)) {
        return Ok(value.iter().copied().collect());
    }
    Err(CommandError::new(format!("ERR Unknown {option} found in the provided filter: {}", text(value))))
}
