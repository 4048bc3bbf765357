//! Finds the matches of a path, depth first.

use std::cmp::Ordering;

use smallvec::SmallVec;

use super::super::{Equality, Kind, Node, Result};
use super::{
    CHANGE_STEPS, Comparison, Filter, Location, Operand, Path, Pattern, Segment, Selector, Start, Steps,
};
use crate::error::CommandError;

type Nodes<'d> = SmallVec<Node<'d>, 1>;

impl Path<'_> {
    /// The matches, in the order of the selectors and of the document.
    pub fn find<'d>(&self, root: Node<'d>, steps: &mut Steps) -> Result<Nodes<'d>> {
        find(&self.segments, root, root, steps)
    }

    /// The locations of the matches. It also counts the steps of changing them, so that a refusal is quick.
    pub(in super::super) fn locate(
        &self,
        root: Node<'_>,
        steps: &mut Steps,
    ) -> Result<SmallVec<Location, 1>> {
        locate(&self.segments, root, steps)
    }

    /// The location of the first match without the last segment.
    pub(in super::super) fn locate_parent(
        &self,
        root: Node<'_>,
        steps: &mut Steps,
    ) -> Result<Option<Location>> {
        Ok(locate(&self.segments[..self.segments.len() - 1], root, steps)?.into_iter().next())
    }
}

fn find<'d>(
    segments: &[Segment<'_>],
    root: Node<'d>,
    start: Node<'d>,
    steps: &mut Steps,
) -> Result<Nodes<'d>> {
    let mut nodes = Nodes::new();
    let matches_max = steps.matches_max();
    let found = |node, _: &Location| {
        nodes.push(node);
        // No limit allows this many steps, so the search ends.
        if nodes.len() > matches_max { usize::MAX } else { 1 }
    };
    let outcome = Search { root, location: Location::new(), steps, found }.visit(start, segments);

    if nodes.len() > matches_max {
        return Err(CommandError::new(format!("ERR the JSON path has more than {matches_max} matches")));
    }
    outcome.map(|()| nodes)
}

fn locate(segments: &[Segment<'_>], root: Node<'_>, steps: &mut Steps) -> Result<SmallVec<Location, 1>> {
    let mut locations = SmallVec::new();
    let found = |_, location: &Location| {
        locations.push(location.clone());
        CHANGE_STEPS + 2 * location.len()
    };
    Search { root, location: Location::new(), steps, found }.visit(root, segments)?;
    Ok(locations)
}

struct Search<'d, 's, F> {
    root: Node<'d>,
    location: Location,
    steps: &'s mut Steps,
    /// Takes a match, and returns the steps that it counts for.
    found: F,
}

impl<'d, F: FnMut(Node<'d>, &Location) -> usize> Search<'d, '_, F> {
    fn visit(&mut self, node: Node<'d>, segments: &[Segment<'_>]) -> Result {
        let Some((segment, rest)) = segments.split_first() else {
            return self.steps.charge((self.found)(node, &self.location));
        };
        if segment.is_recursive && node.is_scalar() {
            return Ok(());
        }
        segment.selectors.iter().try_for_each(|selector| self.select(node, selector, rest))?;
        if segment.is_recursive {
            node.children().try_for_each(|child| self.enter(child, segments))
        } else {
            Ok(())
        }
    }

    fn enter(&mut self, (position, child): (usize, Node<'d>), segments: &[Segment<'_>]) -> Result {
        self.steps.charge(1)?;
        self.location.push(position as u32);
        self.visit(child, segments)?;
        self.location.pop();
        Ok(())
    }

    fn select(&mut self, node: Node<'d>, selector: &Selector<'_>, rest: &[Segment<'_>]) -> Result {
        if !matches!(selector, Selector::Name(_)) {
            self.steps.charge_lookup(node)?;
        }
        match *selector {
            Selector::Name(ref name) => {
                self.steps.member(node, name)?.map_or(Ok(()), |child| self.enter(child, rest))
            }
            Selector::Wildcard => node.children().try_for_each(|child| self.enter(child, rest)),
            Selector::Filter { ref filter, tests_scalar: true } if node.is_scalar() => {
                if filter.holds(self.root, node, self.steps)? { self.visit(node, rest) } else { Ok(()) }
            }
            Selector::Filter { ref filter, .. } => node.children().try_for_each(|child| {
                if filter.holds(self.root, child.1, self.steps)? { self.enter(child, rest) } else { Ok(()) }
            }),
            _ if !node.is_array() => Ok(()),
            Selector::Index(index) => {
                let len = node.count() as i64;
                match if index < 0 { len + index } else { index } {
                    at if (0..len).contains(&at) => self.enter((at as usize, node.item(at as usize)), rest),
                    _ => Ok(()),
                }
            }
            Selector::Slice { start, end, step } => {
                let len = node.count() as i64;
                let [start, end] =
                    [start, end].map(|at| if at < 0 { len + at } else { at }.clamp(0, len) as usize);
                self.steps.charge(end.saturating_sub(start) / 4)?;
                (start..end)
                    .zip(node.items_from(start))
                    .step_by(step)
                    .try_for_each(|child| self.enter(child, rest))
            }
        }
    }
}

/// Like [`Iterator::any`], with a test that can fail.
fn any<T>(items: impl IntoIterator<Item = T>, test: impl FnMut(T) -> Result<bool>) -> Result<bool> {
    items.into_iter().map(test).find(|result| !matches!(result, Ok(false))).unwrap_or(Ok(false))
}

impl Filter<'_> {
    /// A comparison holds if it does for any values of its operands.
    fn holds(&self, root: Node<'_>, node: Node<'_>, steps: &mut Steps) -> Result<bool> {
        steps.charge(1)?;
        match self {
            Self::Any(filters) => any(filters, |filter| filter.holds(root, node, steps)),
            Self::All(filters) => Ok(!any(filters, |filter| Ok(!filter.holds(root, node, steps)?))?),
            Self::Not(filter) => Ok(!filter.holds(root, node, steps)?),
            Self::Exists(operand) => Ok(!operand.values(root, node, steps)?.is_empty()),
            Self::Matches(operand, pattern) => {
                any(operand.values(root, node, steps)?, |value| match value.kind() {
                    Kind::String(text) => pattern.is_match(text, steps),
                    _ => Ok(false),
                })
            }
            Self::Compare(left, comparison, right) => {
                let (left, right) = (left.values(root, node, steps)?, right.values(root, node, steps)?);
                any(left, |a| any(&right, |b| comparison.holds(a, *b, steps)))
            }
        }
    }
}

impl Operand<'_> {
    fn values<'d>(&'d self, root: Node<'d>, node: Node<'d>, steps: &mut Steps) -> Result<Nodes<'d>> {
        match &self.start {
            Start::Literal(literal) => Ok([literal.root()].into()),
            Start::Root => find(&self.segments, root, root, steps),
            Start::Current => find(&self.segments, root, node, steps),
        }
    }
}

impl Comparison {
    fn holds(self, a: Node<'_>, b: Node<'_>, steps: &mut Steps) -> Result<bool> {
        if self == Self::Equal {
            return a.equals(b, Equality::Numeric, steps);
        }
        steps.charge(1)?;
        let order = match (a.kind(), b.kind()) {
            (Kind::String(text), Kind::String(pattern)) if self == Self::Matches => {
                return Pattern::compile(pattern, steps)?
                    .map_or(Ok(false), |pattern| pattern.is_match(text, steps));
            }
            _ if self == Self::Matches => return Ok(false),
            (Kind::Number(a), Kind::Number(b)) => a.compare(b),
            (Kind::String(a), Kind::String(b)) => {
                steps.charge_bytes(a.len().min(b.len())).map(|()| a.cmp(b))?
            }
            (Kind::Boolean(a), Kind::Boolean(b)) => a.cmp(&b),
            (Kind::Null, Kind::Null) => Ordering::Equal,
            _ => return Ok(false),
        };
        Ok(order.is_lt() || order.is_eq() && self == Self::LessOrEqual)
    }
}
