//! Runs an effect on a list. Elements have no identity, so an effect names them by their text (R164).

use std::collections::BTreeMap;

use quorate_data::encodings::EncodingRules;
use quorate_data::types::list::{End, List};
use quorate_inject::{Bug, is_injected};

use super::effect::{Op, number};

/// A pop or an LSET looks for its element this far from where its writer saw it. A search of the whole list
/// would make the merge cost the length of the list for each write.
const DISTANCE_MAX: usize = 128;

/// Returns `None` if the effect fails in this place, although it may have removed some of its elements.
pub(super) fn run(op: Op, args: &[&[u8]], list: &mut List, rules: &EncodingRules) -> Option<()> {
    use Op::*;
    let end = if matches!(op, LPush | LPop | LTrim | PopFront | TrimFront) { End::Front } else { End::Back };
    let has_all = match (op, args) {
        (LPush | RPush, elements) => {
            list.encode_for_growth(rules.list_limit, elements);
            elements.iter().for_each(|element| list.push(end, element));
            return Some(());
        }
        (LInsert, [side, pivot, element]) => {
            let at = list.iter_from(0).position(|other| other == *pivot)?;
            list.encode_for_growth(rules.list_limit, &[element]);
            list.insert(at + usize::from(side.eq_ignore_ascii_case(b"after")), element);
            return Some(());
        }
        (LSet, [_, element]) => return list.set(number(args, 0) as usize, element).then_some(()),
        (LReplace, [_, element, old, _]) => {
            let at = find_near(list, old, number(args, 0) as usize, number(args, 3) as usize)?;
            return list.set(at, element).then_some(());
        }
        (Cap, [_, _]) => {
            let (start, len) = (number(args, 0) as i64, list.len());
            let kept = if start < 0 { start.unsigned_abs() } else { number(args, 1).saturating_add(1) };
            let kept = kept.min(len as u64) as usize;
            // A trim rewrites a chunk.
            if len - kept <= DISTANCE_MAX {
                (kept..len).for_each(|_| _ = list.remove(if start < 0 { End::Front } else { End::Back }));
            } else {
                list.trim(if start < 0 { len - kept } else { 0 }, kept);
            }
            true
        }
        (LRem, [_, element]) => {
            let count = number(args, 0) as i64;
            let elements = vec![*element; (count.unsigned_abs() as usize).min(list.len() + 1)];
            remove_elements(list, if count < 0 { End::Back } else { End::Front }, &elements, usize::MAX)
        }
        (PopFront | PopBack, elements) => remove_elements(list, end, elements, DISTANCE_MAX + elements.len()),
        // An equal element further inside may be a new one.
        (TrimFront | TrimBack, elements) => {
            let removed =
                elements.iter().filter(|element| list.peek(end) == Some(**element) && list.remove(end));
            removed.count() == elements.len()
        }
        (_, elements) => remove_elements(list, end, elements, usize::MAX) || matches!(op, LTrim | RTrim),
    };
    list.encode_after_shrinking(rules.list_limit);
    has_all.then_some(())
}

/// Whether no equal element is near this one. Otherwise only its index identifies it.
pub(crate) fn is_distinct(list: &List, index: usize) -> bool {
    let (near, element) = (list.iter_from(index.saturating_sub(2 * DISTANCE_MAX)), list.get(index));
    near.take(4 * DISTANCE_MAX + 1).filter(|other| Some(*other) == element).count() == 1
}

/// The position of an element that had this index in a list of `old_len`, which is 0 if it was not distinct.
/// Concurrent writes may have moved either end.
fn find_near(list: &List, element: &[u8], index: usize, old_len: usize) -> Option<usize> {
    if old_len == 0 {
        return (list.get(index) == Some(element)).then_some(index);
    }
    let places = [index, (index + list.len()).saturating_sub(old_len)];
    let near = |place: usize| {
        let first = place.saturating_sub(DISTANCE_MAX).min(list.len());
        let all = (first..).zip(list.iter_from(first).take(2 * DISTANCE_MAX + 1));
        all.filter(|(_, other)| *other == element).map(move |(at, _)| (at.abs_diff(place), at))
    };
    let exact = places.into_iter().find(|at| list.get(*at) == Some(element));
    exact.or_else(|| places.into_iter().flat_map(near).min().map(|(_, at)| at))
}

/// Removes for each element the equal one that is nearest to an end, within `depth`. Returns whether all were
/// found.
fn remove_elements(list: &mut List, end: End, mut elements: &[&[u8]], depth: usize) -> bool {
    while let Some((first, rest)) = elements.split_first()
        && (list.peek(end) == Some(*first) || is_injected(Bug::PopByPosition))
    {
        list.remove(end);
        elements = rest;
    }
    let mut wanted: BTreeMap<&[u8], (usize, Vec<usize>)> = BTreeMap::new();
    elements.iter().for_each(|element| wanted.entry(element).or_default().0 += 1);
    let (mut all, mut missing) = (list.iter_from(0).enumerate(), elements.len());
    let mut nearest =
        std::iter::from_fn(|| if end == End::Front { all.next() } else { all.next_back() }).take(depth);
    while missing > 0
        && let Some((at, element)) = nearest.next()
    {
        if let Some((_, found)) = wanted.get_mut(element).filter(|(count, found)| found.len() < *count) {
            found.push(at);
            missing -= 1;
        }
    }
    let mut found = Vec::from_iter(
        wanted.iter().flat_map(|(element, (_, found))| found.iter().map(move |at| (*at, *element))),
    );
    found.sort_unstable();
    for run in found.chunk_by(|a, b| a.1 == b.1).rev() {
        list.remove_equal(run[0].1, &Vec::from_iter(run.iter().map(|(at, _)| *at)));
    }
    missing == 0
}
