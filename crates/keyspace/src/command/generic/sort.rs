//! `SORT` and `SORT_RO`.

mod pattern;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

use quorate_data::encodings::EncodingRules;
use quorate_data::error::CommandError;
use quorate_data::number::{parse_f64, parse_i64};
use quorate_data::size::{LIST_ELEMENT_BYTES, Size};
use quorate_data::types::list::List;
use quorate_data::value::Value;

use self::pattern::Pattern;
use crate::command::cost::{Inputs, total_len};
use crate::command::estimates::{BYTES_PER_STEP, LOOKUP_STEPS, SORT_STEPS, visit};
use crate::command::invoke::context::{ReadCtx, WriteCtx};
use crate::command::reply::Reply;
use crate::command::types::sorted_sets::{number_as_c, text};
use crate::state::keyspace::Expiry;
use crate::state::observers::events::NotifyFlags;
use crate::state::requests::budget::Charge;

type Outcome = Result<(), CommandError>;

type Bytes<'a> = Cow<'a, [u8]>;

const BY_DENIED: CommandError =
    CommandError::fixed("ERR BY option of SORT denied due to insufficient ACL permissions.");
const GET_DENIED: CommandError =
    CommandError::fixed("ERR GET option of SORT denied due to insufficient ACL permissions.");

/// The options of SORT.
struct Options<'a> {
    by: Option<Pattern<'a>>,
    /// `BY` a constant pattern: skip sorting.
    unsorted: bool,
    get: Vec<Pattern<'a>>,
    descending: bool,
    alpha: bool,
    offset: i64,
    count: i64,
    store: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    /// `reads_all`: the user may read all keys, which BY and GET patterns require.
    fn parse(args: &[&'a [u8]], may_store: bool, reads_all: bool) -> Result<Self, CommandError> {
        let mut options = Self {
            by: None,
            unsorted: false,
            get: Vec::new(),
            descending: false,
            alpha: false,
            offset: 0,
            count: -1,
            store: None,
        };
        let mut rest = args;
        while let [option, after @ ..] = rest {
            rest = match (option.to_ascii_lowercase().as_slice(), after) {
                (b"asc", _) => {
                    options.descending = false;
                    after
                }
                (b"desc", _) => {
                    options.descending = true;
                    after
                }
                (b"alpha", _) => {
                    options.alpha = true;
                    after
                }
                (b"limit", [offset, count, after @ ..]) => {
                    options.offset = parse_i64(offset).ok_or(CommandError::NOT_AN_INTEGER)?;
                    options.count = parse_i64(count).ok_or(CommandError::NOT_AN_INTEGER)?;
                    after
                }
                (b"store", [key, after @ ..]) if may_store => {
                    options.store = Some(key);
                    after
                }
                (b"by", [pattern, after @ ..]) => {
                    let pattern = Pattern::new(pattern);
                    if !reads_all && !pattern.is_constant() {
                        return Err(BY_DENIED);
                    }
                    // A constant BY disables sorting even if another BY follows.
                    options.unsorted |= pattern.is_constant();
                    options.by = Some(pattern);
                    after
                }
                (b"get", [_, ..]) if !reads_all => return Err(GET_DENIED),
                (b"get", [pattern, after @ ..]) => {
                    options.get.push(Pattern::new(pattern));
                    after
                }
                _ => return Err(CommandError::SYNTAX),
            };
        }
        Ok(options)
    }
}

/// Read access to keys, from either a read or a write context.
struct View<'v> {
    get: &'v dyn Fn(&[u8]) -> Option<&'v Value>,
    rules: EncodingRules,
    in_script: bool,
}

/// The sort key of an element.
enum Weight {
    Number(f64),
    /// `None` if the BY key is missing.
    Text(Option<Vec<u8>>),
    /// The element itself.
    Own,
}

/// The elements at `key`, sorted and limited.
fn sorted<'v>(
    view: &View<'v>,
    key: &[u8],
    options: &mut Options<'_>,
) -> Result<Vec<Bytes<'v>>, CommandError> {
    let value = (view.get)(key);
    if let Some(page) = unsorted_page(value, options) {
        return Ok(page);
    }
    let mut elements = elements_of(value)?;
    let is_set = matches!(value, Some(Value::Set(_)));
    if options.unsorted && is_set && (options.store.is_some() || view.in_script) {
        // As in Redis, a stored result or one that a script sees must depend only on the members.
        (options.unsorted, options.alpha, options.by) = (false, true, None);
    }
    if !options.unsorted {
        elements = sort(view, elements, options)?;
    }
    let page = options.page(elements.len());
    elements.truncate(page.end);
    elements.drain(..page.start);
    Ok(elements)
}

impl Options<'_> {
    /// The positions that LIMIT selects from `len` elements.
    fn page(&self, len: usize) -> Range<usize> {
        let start = usize::try_from(self.offset).unwrap_or(0).min(len);
        start..start + usize::try_from(self.count).unwrap_or(usize::MAX).min(len - start)
    }

    /// Whether the result is a range of the value in its own order.
    fn is_range_of(&self, value: Option<&Value>) -> bool {
        self.unsorted && matches!(value, Some(Value::List(_) | Value::SortedSet(_)))
    }
}

/// Reads such a range without the other elements.
fn unsorted_page<'v>(value: Option<&'v Value>, options: &Options<'_>) -> Option<Vec<Bytes<'v>>> {
    let range = |len: usize| match options.page(len) {
        page if options.descending => len - page.end..len - page.start,
        page => page,
    };
    let mut page: Vec<Bytes<'v>> = match value.filter(|_| options.is_range_of(value))? {
        Value::List(list) => {
            let range = range(list.len());
            list.iter_from(range.start).take(range.len()).map(Cow::Borrowed).collect()
        }
        Value::SortedSet(set) => {
            set.range(range(set.len()), false).map(|(member, _)| Cow::Borrowed(member)).collect()
        }
        _ => return None,
    };
    if options.descending {
        page.reverse();
    }
    Some(page)
}

fn sort<'v>(
    view: &View<'v>,
    elements: Vec<Bytes<'v>>,
    options: &Options<'_>,
) -> Result<Vec<Bytes<'v>>, CommandError> {
    let weighed = elements.into_iter().map(|element| Ok((weigh(view, &element, options)?, element)));
    let mut all = weighed.collect::<Result<Vec<(Weight, Bytes<'v>)>, CommandError>>()?;
    let order = |a: &(Weight, Bytes<'_>), b: &(Weight, Bytes<'_>)| match (&a.0, &b.0) {
        (Weight::Number(x), Weight::Number(y)) => {
            x.partial_cmp(y).unwrap_or(Ordering::Equal).then_with(|| a.1.cmp(&b.1))
        }
        (Weight::Text(x), Weight::Text(y)) => match (x, y) {
            (Some(x), Some(y)) => collate(x, y, options.store.is_some()),
            _ => x.is_some().cmp(&y.is_some()),
        },
        _ => collate(&a.1, &b.1, options.store.is_some()),
    };
    if options.descending {
        all.sort_by(|a, b| order(b, a));
    } else {
        all.sort_by(order);
    }
    Ok(all.into_iter().map(|(_, element)| element).collect())
}

/// The ALPHA order. Redis compares C strings, which end at a NUL, for a reply, and all bytes for STORE.
fn collate(a: &[u8], b: &[u8], to_store: bool) -> Ordering {
    if to_store {
        return a.cmp(b);
    }
    let end = |bytes: &[u8]| bytes.iter().position(|&byte| byte == 0).unwrap_or(bytes.len());
    a[..end(a)].cmp(&b[..end(b)])
}

fn weigh(view: &View<'_>, element: &[u8], options: &Options<'_>) -> Result<Weight, CommandError> {
    const NOT_A_NUMBER: CommandError =
        CommandError::fixed("ERR One or more scores can't be converted into double");
    let number = |text: &[u8]| number_as_c(text, parse_f64).ok_or(NOT_A_NUMBER).map(Weight::Number);
    match &options.by {
        None if options.alpha => Ok(Weight::Own),
        None => number(element),
        Some(pattern) => match pattern.find(view, element) {
            found if options.alpha => Ok(Weight::Text(found.map(Cow::into_owned))),
            Some(text) => number(&text),
            None => Ok(Weight::Number(0.0)),
        },
    }
}

/// Calls `put` with the output for each element: the element itself, or the result of each GET pattern.
fn each_output(
    view: &View<'_>,
    elements: &[Bytes<'_>],
    options: &Options<'_>,
    mut put: impl FnMut(Option<&[u8]>),
) {
    for element in elements {
        if options.get.is_empty() {
            put(Some(element));
        }
        for pattern in &options.get {
            put(pattern.find(view, element).as_deref());
        }
    }
}

fn reply_sorted(view: &View<'_>, elements: &[Bytes<'_>], options: &Options<'_>, reply: &mut Reply<'_>) {
    reply.array(elements.len() * options.get.len().max(1));
    each_output(view, elements, options, |output| match output {
        Some(output) => reply.bulk(output),
        None => reply.null(),
    });
}

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA] [STORE
/// destination]`
pub(crate) fn sort_any(ctx: &mut WriteCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let mut options = Options::parse(&ctx.args[2..], true, ctx.may_read_all_keys())?;
    let view = View { get: &|key| ctx.get(key), rules: ctx.rules(), in_script: ctx.keyspace.scripts.running };
    let elements = sorted(&view, ctx.arg(1), &mut options)?;
    let Some(destination) = options.store else {
        reply.measured_write(|reply| reply_sorted(&view, &elements, &options, reply));
        return Ok(());
    };
    let mut list = List::new();
    each_output(&view, &elements, &options, |output| list.push_back(output.unwrap_or_default()));
    reply.count(list.len());
    if list.is_empty() {
        ctx.delete(destination);
    } else {
        list.encode_for_growth(ctx.rules().list_limit, &[]);
        ctx.set(destination, list, Expiry::Clear);
        ctx.notify(NotifyFlags::LIST, "sortstore", destination);
    }
    Ok(())
}

/// `SORT_RO key ...`: SORT without STORE.
pub(crate) fn sort_ro(ctx: &ReadCtx<'_>, reply: &mut Reply<'_>) -> Outcome {
    let mut options = Options::parse(&ctx.args[2..], false, ctx.may_read_all_keys())?;
    let view = View { get: &|key| ctx.get(key), rules: ctx.rules(), in_script: ctx.is_in_script() };
    let elements = sorted(&view, ctx.arg(1), &mut options)?;
    reply_sorted(&view, &elements, &options, reply);
    Ok(())
}

/// The index of the key after the last STORE.
pub(crate) fn store_position(args: &[&[u8]]) -> Option<usize> {
    find_store(args, 2)
}

/// Like `store_position`, for cluster versions that can mistake the destination key for an option: see
/// [`Behaviour::finds_keys_as_commands_do`](quorate_data::level::Behaviour).
pub(crate) fn legacy_store_position(args: &[&[u8]]) -> Option<usize> {
    find_store(args, 1)
}

/// `step` is the distance from STORE to the next argument that is examined.
fn find_store(args: &[&[u8]], step: usize) -> Option<usize> {
    let (mut i, mut found) = (2, None);
    while let Some(arg) = args.get(i) {
        i += match arg.to_ascii_lowercase().as_slice() {
            b"limit" => 3,
            b"get" | b"by" => 2,
            b"store" if i + 1 < args.len() => {
                found = Some(i + 1);
                step
            }
            _ => 1,
        };
    }
    found
}

/// The charge of SORT and SORT_RO.
pub(crate) fn estimate(inputs: &Inputs<'_>) -> Charge {
    /// The memory of an element with its weight, and with the buffer of the sort.
    const ELEMENT_BYTES: u64 = 128;
    let Ok(mut options) = Options::parse(&inputs.args[2..], inputs.command.is_write(), true) else {
        return Charge::default();
    };
    let key = inputs.args[1];
    let mut source = inputs.size(key);
    // What STORE builds is estimated from all elements.
    if options.store.is_none() && options.is_range_of(inputs.get(key)) {
        let elements = options.page(source.elements as usize).len() as u64;
        source = Size { elements, bytes: source.bytes / source.elements.max(1) * elements, memory: 0 };
        // The command looks up no weights, whatever a later BY names.
        options.by = None;
    }
    let selected = u64::try_from(options.count).map_or(source.elements, |count| count.min(source.elements));

    // Each lookup of a pattern copies and hashes the element and the pattern.
    let pattern_steps = 2 * LOOKUP_STEPS + total_len(inputs.args) / BYTES_PER_STEP;
    let patterns = options.get.len() as u64;
    let comparisons = u64::from(source.elements.max(1).ilog2());
    let steps = visit(source, 2 * SORT_STEPS + pattern_steps)
        .saturating_add(source.bytes / BYTES_PER_STEP * (comparisons + patterns))
        .saturating_add(selected.saturating_mul(patterns).saturating_mul(pattern_steps));
    let mut charge = Charge { steps, stored: 0, temporary: source.elements * ELEMENT_BYTES };
    // Looking up the patterns would take as long as the command.
    if steps > inputs.keyspace.settings.request_steps_max {
        return charge;
    }

    let view = View { get: &|key| inputs.get(key), rules: inputs.keyspace.settings.rules, in_script: false };
    let has_keys = |pattern: &Pattern<'_>| !pattern.is_constant();
    let needs_lookups =
        options.by.iter().any(has_keys) || options.store.is_some() && options.get.iter().any(has_keys);
    let elements = if needs_lookups { elements_of(inputs.get(key)).unwrap_or_default() } else { Vec::new() };
    // An upper bound of the bytes that a pattern finds for this many elements.
    let found_bytes = |pattern: &Pattern<'_>, count: u64| {
        if matches!(pattern, Pattern::Itself) {
            return source.bytes;
        }
        let lengths = elements.iter().filter_map(|element| Some(pattern.find(&view, element)?.len() as u64));
        let (sum, longest) = lengths.fold((0, 0), |(sum, longest), len| (sum + len, len.max(longest)));
        sum.min(longest * count)
    };

    if let Some(pattern) = &options.by {
        let bytes = found_bytes(pattern, source.elements);
        let steps = (bytes / BYTES_PER_STEP).saturating_mul(1 + comparisons);
        charge = charge.plus(Charge { steps, stored: 0, temporary: if options.alpha { bytes } else { 0 } });
    }
    if options.store.is_some() {
        for pattern in if options.get.is_empty() { &[Pattern::Itself][..] } else { &options.get } {
            let stored = found_bytes(pattern, selected) + selected * LIST_ELEMENT_BYTES;
            charge = charge.plus(Charge { steps: stored / BYTES_PER_STEP, stored, temporary: 0 });
        }
    }
    charge
}

/// The elements of a value that can be sorted.
fn elements_of(value: Option<&Value>) -> Result<Vec<Bytes<'_>>, CommandError> {
    Ok(match value {
        None => Vec::new(),
        Some(Value::List(list)) => list.iter_from(0).map(Cow::Borrowed).collect(),
        Some(Value::Set(set)) => set.iter().map(text).collect(),
        Some(Value::SortedSet(set)) => set.iter().map(|(member, _)| Cow::Borrowed(member)).collect(),
        Some(_) => return Err(CommandError::WRONG_TYPE),
    })
}
