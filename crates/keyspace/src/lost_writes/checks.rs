//! Finds out whether the target has changed what a write of a filter has relied on.
//!
//! The checks of JSON writes are part of the changeset format since cluster version 8. Only release 0.2.0
//! evaluates them.
//!
//! A *check* has three words:
//! - a JSON path; `deletions` for that count of a cuckoo filter; or a command on a filter, and optionally a
//!   space and its argument,
//! - the SHA-1s of which the reply of JSON.GET, or the integers in the reply of that command, must have one,
//! - the JSON types with which the path's first match passes in any case. `none` stands for no match.

use std::cell::Cell;
use std::collections::BTreeSet;

use quorate_data::number::parse_i64;
use quorate_data::types::json::{Change, Dialect, Node, Path, PathChange, Steps, path_text};
use quorate_data::value::Value;
use quorate_script::Sha;

use crate::command::JsonWrite;
use crate::psync::documents::{JsonLine, slices};
use crate::state::keyspace::Keyspace;

/// A write with more checks has one for the whole document.
const CHECKS_MAX: usize = 1000;
/// A larger array element is recognized by the small ones among this many of its first items, so a write does
/// not cost its size.
const ELEMENT_BYTES_MAX: usize = 4096;
const SAMPLED_ITEMS: usize = 16;

/// The reply of JSON.GET. It is empty for an error or a missing key.
fn text_at(value: Option<&Value>, path: &[u8]) -> Vec<u8> {
    let reply =
        value.and_then(|value| Keyspace::read_isolated(value, &[b"JSON.GET", path])).unwrap_or_default();
    reply.splitn(2, |byte| *byte == b'\n').nth(1).unwrap_or_default().trim_ascii_end().to_vec()
}

fn first_match<'a>(value: Option<&'a Value>, path: &[u8]) -> Option<Node<'a>> {
    // The dialect is that of `text_at`, which does not follow the cluster version.
    let path = Path::parse_within(path, Dialect::Version8, &mut Steps::default()).ok()?;
    path.find(value?.as_json().ok()?.root(), &mut Steps::default()).ok()?.first().copied()
}

/// The SHA-1 for a path whose only match has this text.
pub(crate) fn sha_of_match(text: &[u8]) -> Vec<u8> {
    Sha::of(&[b"[", text, b"]"].concat()).to_string().into()
}

/// The check that a read of a filter, whose `line` lacks the key, gives the same integers.
pub(super) fn check_reply(filter: &Value, line: &[&[u8]]) -> [Vec<u8>; 3] {
    let reply = Keyspace::read_isolated(filter, line).unwrap_or_default();
    let numbers =
        Vec::from_iter(reply.split(u8::is_ascii_whitespace).filter_map(|word| word.strip_prefix(b":")));
    [line.join(&b' '), Sha::of(&numbers.join(&b' ')).to_string().into(), Vec::new()]
}

/// Splits a path before each dot and bracket that is outside of brackets. Returns each part after what
/// precedes it.
fn segments(path: &[u8]) -> Vec<(&[u8], &[u8])> {
    let mut starts = Vec::new();
    let mut quote = None;
    let mut depth = 0;

    let mut bytes = path.iter().enumerate();
    while let Some((at, &byte)) = bytes.next() {
        match (quote, byte) {
            (Some(_), b'\\') => _ = bytes.next(),
            (Some(open), _) => quote = (open != byte).then_some(open),
            (None, b'"' | b'\'') if depth > 0 => quote = Some(byte),
            (None, b']') => depth -= 1,
            (None, b'.' | b'[') => {
                // `..` and `.[` each begin one segment.
                if depth == 0 && !path[..at].ends_with(b".") {
                    starts.push(at);
                }
                depth += i32::from(byte == b'[');
            }
            (None, _) => {}
        }
    }

    starts.push(path.len());
    starts.array_windows().map(|&[start, end]| path[..end].split_at(start)).collect()
}

/// The segments that are indexes or slices, each after the path of its array.
fn positions(path: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    segments(path).into_iter().filter(|(_, segment)| {
        segment.contains(&b'[')
            && segment.iter().all(|byte| byte.is_ascii_digit() || b".[]-:, ".contains(byte))
    })
}

/// The paths whose values tell an array element from others.
fn identifying(element: Vec<u8>, old: Option<&Value>) -> Vec<Vec<u8>> {
    let is_small = |node: Node<'_>| node.byte_len() <= ELEMENT_BYTES_MAX;
    let items: Vec<_> = match first_match(old, &element).filter(|node| !is_small(*node)) {
        Some(node) if node.is_object() => {
            node.members().take(SAMPLED_ITEMS).map(|(name, item)| (path_text(&[name]), item)).collect()
        }
        Some(node) if node.is_array() => {
            (0..SAMPLED_ITEMS).map(|at| format!("$[{at}]").into_bytes()).zip(node.items()).collect()
        }
        _ => Vec::new(),
    };

    let small = items.iter().filter(|(_, item)| is_small(*item));
    let paths = Vec::from_iter(small.map(|(path, _)| [&element, &path[1..]].concat()));
    if paths.is_empty() { vec![element] } else { paths }
}

/// A legacy path writes all its matches, but JSON.GET returns only one.
fn with_all_matches(path: &[u8]) -> Vec<u8> {
    match path {
        b"." | b"$" => b"$".into(),
        [b'$', b'.' | b'[' | b' ', ..] => path.into(),
        [b'.' | b'[', ..] => [b"$", path].concat(),
        _ => [b"$.", path].concat(),
    }
}

/// The check that a path has its `old` values, or the `new` ones.
pub(crate) fn check(path: Vec<u8>, old: Option<&Value>, new: Option<&Value>) -> [Vec<u8>; 3] {
    counted_check(path, old, new, &Cell::new(0))
}

/// The check that a path has its `old` values, or the `new` ones. Adds the length of their texts to
/// `hashed_bytes`.
fn counted_check(
    path: Vec<u8>,
    old: Option<&Value>,
    new: Option<&Value>,
    hashed_bytes: &Cell<usize>,
) -> [Vec<u8>; 3] {
    let sha = |value| {
        let text = text_at(value, &path);
        hashed_bytes.update(|bytes| bytes + text.len());
        Sha::of(&text).to_string().into_bytes()
    };
    let shas = [sha(old), new.map(|new| sha(Some(new))).unwrap_or_default()].concat();
    [path, shas, Vec::new()]
}

/// A merge patch overwrites its leaves, and their parents unless those are objects.
fn merge_checks(
    changes: &[PathChange],
    old: Option<&Value>,
    new: Option<&Value>,
    hashed_bytes: &Cell<usize>,
) -> Vec<Vec<u8>> {
    let mut checks = Vec::new();
    let mut parents = BTreeSet::new();
    for PathChange { names, change } in changes {
        if matches!(change, Change::Object) {
            let [path, sha, _] = counted_check(path_text(&slices(names)), old, None, hashed_bytes);
            checks.extend([path, sha, b"object".into()]);
            parents.insert(&names[..]);
        } else {
            checks.extend(counted_check(path_text(&slices(names)), old, new, hashed_bytes));
        }

        if let Some((_, parent)) = names.split_last()
            && parents.insert(parent)
        {
            checks.extend([path_text(&slices(parent)), Vec::new(), b"object".into()]);
        }
    }
    checks
}

impl JsonLine<'_> {
    /// The paths of the values that it overwrites or removes, and of the elements that it selects by
    /// position.
    fn overwritten(self, old: Option<&Value>) -> Vec<Vec<u8>> {
        use JsonWrite::*;
        let paths = self.paths();
        let number = |at: usize| self.args.get(at).and_then(|text| parse_i64(text)).unwrap_or(-1);
        let elements = |selector: &str| [&with_all_matches(paths[0]), selector.as_bytes()].concat();

        let mut all = match self.write {
            Increment | Multiply | AppendText | Append | Insert => Vec::new(),
            Pop => {
                // An index beyond an end pops the element at that end.
                let index = number(3);
                let exact = elements(&format!("[{index}]"));
                let nearest = if index < 0 { "[0]" } else { "[-1]" };
                vec![if text_at(old, &exact).len() > "[]".len() { exact } else { elements(nearest) }]
            }
            Trim => {
                let start = number(3);
                let stop = number(4);
                let front = (start != 0).then(|| format!("[:{start}]"));
                let back = (stop != -1).then(|| format!("[{}:]", stop.saturating_add(1)));
                front.iter().chain(&back).map(|selector| elements(selector)).collect()
            }
            Set | SetMany | Merge | Delete | Clear | Toggle => {
                paths.iter().map(|path| with_all_matches(path)).collect()
            }
        };

        // The target may have another element at a position.
        for path in paths.iter().take(CHECKS_MAX).map(|path| with_all_matches(path)) {
            all.extend(positions(&path).flat_map(|(array, index)| identifying([array, index].concat(), old)));
        }

        all.sort_unstable();
        all.dedup();
        if all.len() > CHECKS_MAX { vec![b"$".to_vec()] } else { all }
    }

    /// The words of its checks. Adds the length of the texts that they cover to `hashed_bytes`.
    pub(crate) fn checks(
        self,
        old: Option<&Value>,
        new: Option<&Value>,
        hashed_bytes: &Cell<usize>,
    ) -> Vec<Vec<u8>> {
        if self.write == JsonWrite::Merge
            && !self.may_use_positions()
            && let Some(changes) = self.changes(old).filter(|changes| changes.len() <= CHECKS_MAX)
        {
            return merge_checks(&changes, old, new, hashed_bytes);
        }

        // The client may have repeated the write at the target.
        let repeated =
            new.filter(|_| matches!(self.write, JsonWrite::Set | JsonWrite::SetMany | JsonWrite::Merge));
        self.overwritten(old)
            .into_iter()
            .flat_map(|path| counted_check(path, old, repeated, hashed_bytes))
            .collect()
    }
}
