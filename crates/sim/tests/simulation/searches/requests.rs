//! The command lines of the search workload, and the parsing of their replies. The words of a line are
//! separated by spaces.

use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use quorate_checkers::{Document, Documents, Filter, GroupWrite};
use quorate_resp::Value;

/// The database of the documents, and the one that it is swapped with. Both have the index.
pub(super) const DB: usize = 5;
pub(super) const OTHER_DB: usize = 6;
/// The keys are `d:0` to `d:9`, so their names sort as their numbers do.
pub(super) const KEYS: usize = 10;
/// The keys that are written together. Only single keys get a TTL, because each log expires keys by its own
/// time.
pub(super) const GROUPS: [Range<usize>; 6] = [0..3, 3..5, 5..7, 7..8, 8..9, 9..KEYS];
/// The number of colors and of sizes. It is small, so that sorting has ties.
const VALUES: u64 = 3;
pub(super) const PAGE_ROWS: usize = 4;

pub(super) const CREATE: &str = "FT.CREATE docs PREFIX 1 d: SCHEMA color TAG color AS word TEXT size NUMERIC";

/// A write of new random documents, and its commands.
pub(super) fn write(
    rng: &mut Rng,
    keys: Range<usize>,
    version: u64,
    begin: Duration,
) -> (GroupWrite, Vec<String>) {
    let (mut write, mut lines) =
        (GroupWrite { keys: keys.clone(), begin, ..GroupWrite::default() }, Vec::new());
    for key in keys.clone() {
        if rng.u8(..6) == 0 {
            lines.push(format!("DEL d:{key}"));
            continue;
        }
        let (color, size, ttl_ms) = (rng.u64(..VALUES), rng.u64(..VALUES), rng.u64(5..100));
        let (document, ttl) = (Document { version, color: Some(color), size }, Duration::from_millis(ttl_ms));
        write.documents.insert(key, document);
        lines.push(format!("HSET d:{key} version {version} color c{color} size {size}"));
        if keys.len() > 1 {
            continue;
        }
        lines.push(format!("PERSIST d:{key}"));
        match rng.u8(..3) {
            0 => {
                write.expiry = Some((ttl, Documents::new()));
                lines.push(format!("PEXPIRE d:{key} {ttl_ms}"));
            }
            1 => {
                write.expiry = Some((ttl, Documents::from([(key, Document { color: None, ..document })])));
                lines.push(format!("HPEXPIRE d:{key} {ttl_ms} FIELDS 1 color"));
            }
            _ => {}
        }
    }
    (write, lines)
}

pub(super) fn transaction(lines: impl IntoIterator<Item = String>) -> Vec<String> {
    ["MULTI".to_owned()].into_iter().chain(lines).chain(["EXEC".to_owned()]).collect()
}

/// A random filter, and a query for it.
pub(super) fn query(rng: &mut Rng) -> (Filter, String) {
    let n = rng.u64(..VALUES);
    match rng.u8(..7) {
        0 => (Filter::Color(n), format!("@color:{{c{n}}}")),
        1 => (Filter::Color(n), format!("@word:c{n}")),
        2 => (Filter::NotColor(n), format!("-@color:{{c{n}}}")),
        3 => (Filter::SizeAtMost(n), format!("@size:[-inf\t{n}]")),
        _ => (Filter::All, "*".to_owned()),
    }
}

/// Returns all results.
pub(super) fn search(rng: &mut Rng, query: &str) -> String {
    match rng.u8(..4) {
        0 => format!("FT.AGGREGATE docs {query} LOAD 4 @__key @version @color @size TIMEOUT 0"),
        _ => format!("FT.SEARCH docs {query} LIMIT 0 100 TIMEOUT 0"),
    }
}

/// Returns one page of the results, by size.
pub(super) fn page(query: &str, offset: usize) -> String {
    format!("FT.SEARCH docs {query} SORTBY size LIMIT {offset} {PAGE_ROWS} TIMEOUT 0")
}

/// A transaction or a script that returns the reply to `search`, and then all keys.
pub(super) fn audit(search: String, by_script: bool) -> Vec<String> {
    if by_script {
        let reads = Vec::from_iter((0..KEYS).map(|key| format!("redis.call('HGETALL','d:{key}')")));
        return vec![format!("EVAL_RO return{{redis.pcall(unpack(ARGV)),{}}} 0 {search}", reads.join(","))];
    }
    transaction([search].into_iter().chain((0..KEYS).map(|key| format!("HGETALL d:{key}"))))
}

fn field<'a>(fields: &'a Value, name: &str) -> Option<&'a str> {
    fields.as_array()?.as_chunks::<2>().0.iter().find(|pair| pair[0].as_str() == Some(name))?[1].as_str()
}

/// The document with these names and values, unless there are none.
pub(super) fn document(fields: &Value) -> Option<Document> {
    let number = |name| field(fields, name)?.trim_start_matches('c').parse().ok();
    Some(Document { version: number("version")?, color: number("color"), size: number("size")? })
}

/// The total and the rows in the reply to a search or an aggregation. `None` if it is something else.
pub(super) fn results(reply: &Value) -> Option<(usize, Vec<(usize, Document)>)> {
    let (total, rest) = reply.as_array()?.split_first()?;
    let row = |key: Option<&str>, fields| Some((key?.strip_prefix("d:")?.parse().ok()?, document(fields)?));
    let rows: Option<Vec<_>> = match rest.first() {
        Some(Value::Array(_)) => rest.iter().map(|fields| row(field(fields, "__key"), fields)).collect(),
        _ => rest.chunks(2).map(|pair| row(pair[0].as_str(), pair.get(1)?)).collect(),
    };
    Some((total.as_int()? as usize, rows?))
}
