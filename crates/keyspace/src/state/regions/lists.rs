//! Runs an effect on a list. Elements have no identity, so an effect names them by their text (R164).

use std::collections::BTreeMap;

use quorate_data::encodings::EncodingRules;
use quorate_data::types::list::{End, List};
use quorate_inject::inject;

use super::effect::Op;
use super::operands::Operands;

/// A pop or an LSET looks for its element this far from where its writer saw it. A search of the whole list
/// would make the merge cost the length of the list for each write.
const DISTANCE_MAX: usize = 128;

/// Returns `None` if the effect fails in this place, although it may have removed some of its elements.
pub(super) fn run(op: Op, operands: Operands<'_, '_>, list: &mut List, rules: &EncodingRules) -> Option<()> {
    let is_at_front = matches!(op, Op::LPush | Op::LPop | Op::LTrim | Op::PopFront | Op::TrimFront);
    let end = if is_at_front { End::Front } else { End::Back };

    match operands {
        Operands::Push { elements } => {
            list.encode_for_growth(rules.list_limit, elements);
            elements.iter().for_each(|element| list.push(end, element));
            Some(())
        }
        Operands::Insert { side, pivot, element } => {
            let at = list.iter_from(0).position(|other| other == pivot)?;
            list.encode_for_growth(rules.list_limit, &[element]);
            list.insert(at + usize::from(side.eq_ignore_ascii_case(b"after")), element);
            Some(())
        }
        Operands::SetV7 { index, element } => list.set(index.unsigned() as usize, element).then_some(()),
        Operands::Replace { index, element, old, old_len } => {
            let at = find_near(list, old, index.unsigned() as usize, old_len.unsigned() as usize)?;
            list.set(at, element).then_some(())
        }
        removal => {
            let has_all = shrink(op, removal, list, end);
            list.encode_after_shrinking(rules.list_limit);
            has_all.then_some(())
        }
    }
}

/// Runs an effect that removes elements. Returns whether it has succeeded.
fn shrink(op: Op, operands: Operands<'_, '_>, list: &mut List, end: End) -> bool {
    match operands {
        Operands::Cap { start, stop } => {
            match start.signed() {
                start @ ..0 => cap(list, End::Front, start.unsigned_abs()),
                _ => cap(list, End::Back, stop.unsigned().saturating_add(1)),
            }
            true
        }
        Operands::Remove { count, element } => {
            let count = count.signed();
            let end = if count < 0 { End::Back } else { End::Front };
            // One more than the list has is enough to fail, so a large count allocates no more.
            let elements = vec![element; (count.unsigned_abs() as usize).min(list.len() + 1)];
            remove_elements(list, end, &elements, usize::MAX)
        }
        Operands::Pop { elements } => remove_elements(list, end, elements, DISTANCE_MAX + elements.len()),
        Operands::Trim { elements } => {
            // It looks only at the end, because an equal element further inside may be a new one.
            let mut has_all = true;
            for element in elements {
                has_all &= list.peek(end) == Some(*element) && list.remove(end);
            }
            has_all
        }
        // At cluster version 7, a pop searches the whole list, and a trim never fails. A malformed effect
        // counts as such a pop from the back.
        Operands::RemoveV7 { elements } | Operands::Malformed { args: elements } => {
            remove_elements(list, end, elements, usize::MAX) || matches!(op, Op::LTrim | Op::RTrim)
        }
        _ => false,
    }
}

/// Removes elements from one end, until the list has at most `len_max`.
fn cap(list: &mut List, end: End, len_max: u64) {
    let kept = len_max.min(list.len() as u64) as usize;
    let excess = list.len() - kept;

    // A trim rewrites a chunk, so a few elements are removed one by one.
    if excess <= DISTANCE_MAX {
        for _ in 0..excess {
            list.remove(end);
        }
    } else {
        list.trim(if end == End::Front { excess } else { 0 }, kept);
    }
}

/// Whether no equal element is near this one. Otherwise only its index identifies it.
pub(crate) fn is_distinct(list: &List, index: usize) -> bool {
    let element = list.get(index);
    let near = list.iter_from(index.saturating_sub(2 * DISTANCE_MAX)).take(4 * DISTANCE_MAX + 1);
    near.filter(|other| Some(*other) == element).count() == 1
}

/// The position of an element that had this index in a list of `old_len`, which is 0 if it was not distinct.
fn find_near(list: &List, element: &[u8], index: usize, old_len: usize) -> Option<usize> {
    if old_len == 0 {
        return (list.get(index) == Some(element)).then_some(index);
    }

    // Concurrent writes may have moved either end, so the old distance from each end is a candidate.
    let places = [index, (index + list.len()).saturating_sub(old_len)];
    if let Some(exact) = places.into_iter().find(|at| list.get(*at) == Some(element)) {
        return Some(exact);
    }

    let distances_and_positions = |place: usize| {
        let first = place.saturating_sub(DISTANCE_MAX).min(list.len());
        let near = (first..).zip(list.iter_from(first).take(2 * DISTANCE_MAX + 1));
        near.filter(|(_, other)| *other == element).map(move |(at, _)| (at.abs_diff(place), at))
    };
    let (_, nearest) = places.into_iter().flat_map(distances_and_positions).min()?;
    Some(nearest)
}

/// How often an effect names an element, and where the list has it.
#[derive(Default)]
struct Wanted {
    count: usize,
    positions: Vec<usize>,
}

fn is_at_end(list: &List, end: End, element: &[u8]) -> bool {
    inject!(PopByPosition => return true);
    list.peek(end) == Some(element)
}

/// Removes for each element the equal one that is nearest to an end, within `depth`. Returns whether all were
/// found.
fn remove_elements(list: &mut List, end: End, mut elements: &[&[u8]], depth: usize) -> bool {
    // Those of a pop are all at the end, unless there was a concurrent write.
    while let Some((first, rest)) = elements.split_first()
        && is_at_end(list, end, first)
    {
        list.remove(end);
        elements = rest;
    }

    // One pass finds the others.
    let mut wanted: BTreeMap<&[u8], Wanted> = BTreeMap::new();
    for element in elements {
        wanted.entry(element).or_default().count += 1;
    }
    let mut missing = elements.len();
    let mut all = list.iter_from(0).enumerate();
    let mut nearest =
        std::iter::from_fn(|| if end == End::Front { all.next() } else { all.next_back() }).take(depth);
    while missing > 0
        && let Some((at, element)) = nearest.next()
    {
        if let Some(Wanted { count, positions }) = wanted.get_mut(element)
            && positions.len() < *count
        {
            positions.push(at);
            missing -= 1;
        }
    }

    // They are removed from the back, so that the remaining positions stay valid.
    let mut found = Vec::new();
    for (element, Wanted { positions, .. }) in &wanted {
        found.extend(positions.iter().map(|at| (*at, *element)));
    }
    found.sort_unstable();
    for equal in found.chunk_by(|(_, a), (_, b)| a == b).rev() {
        let (_, element) = equal[0];
        list.remove_equal(element, &Vec::from_iter(equal.iter().map(|(at, _)| *at)));
    }
    missing == 0
}
