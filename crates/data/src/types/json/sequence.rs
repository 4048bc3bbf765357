//! [`Sequence`]: the items of a large array or object, in a copy-on-write B+tree.
//!
//! Unlike in [`crate::tree`], a leaf packs many small items into one allocation, and a node also counts its
//! bytes, by which snapshots seek.

use std::ops::Range;
use std::slice;
use std::sync::Arc;

use quorate_memory::{Footprint, Mover, Visitor, footprint};

use super::Node;
use super::document::{Container, is_large};
use super::encoding::{self, offset};
use super::node::Borrowed;

/// The limits of a leaf with several items. A lookup scans the leaf.
const LEAF_BYTES_MAX: usize = if cfg!(test) { 16 } else { 1024 };
const LEAF_ITEMS_MAX: usize = if cfg!(test) { 3 } else { 192 };
/// The most children of a node. Copying a node updates the reference count of each child.
const CHILDREN_MAX: usize = if cfg!(test) { 4 } else { 12 };

/// All leaves have the same depth. Only the root may be empty.
#[derive(Clone)]
pub(super) struct Sequence {
    root: Arc<Vec<Child>>,
}

#[derive(Clone)]
struct Child {
    items: u32,
    bytes: u32,
    body: Body,
}

#[derive(Clone)]
enum Body {
    /// A leaf with encoded items.
    Packed(Arc<[u8]>),
    /// A leaf with one item.
    Large(Arc<Container>),
    Inner(Arc<Vec<Child>>),
}

impl Sequence {
    pub(super) fn new(items: &[u8]) -> Self {
        Self { root: root_of(leaves(items)) }
    }

    pub(super) fn len(&self) -> usize {
        self.root.iter().map(|child| child.items as usize).sum()
    }

    pub(super) fn byte_len(&self) -> usize {
        self.root.iter().map(|child| child.bytes as usize).sum()
    }

    /// The item at a position, which must exist.
    pub(super) fn get(&self, mut position: usize) -> Node<'_> {
        let mut children = &self.root;
        loop {
            let (at, within) = locate(children, position);
            match &children[at].body {
                Body::Inner(inner) => (children, position) = (inner, within),
                Body::Large(container) => return Node(Borrowed::Large(container)),
                Body::Packed(items) => {
                    return Items::packed(items).nth(within).expect("the counts are right");
                }
            }
        }
    }

    pub(super) fn iter(&self) -> Items<'_> {
        self.iter_from(0)
    }

    pub(super) fn iter_from(&self, mut position: usize) -> Items<'_> {
        let (mut items, mut children) = (Items::packed(&[]), &self.root);
        loop {
            let (at, within) = locate(children, position);
            items.parents.push(children[at + usize::from(within > 0)..].iter());
            match children.get(at).filter(|_| within > 0).map(|child| &child.body) {
                Some(Body::Inner(inner)) => (children, position) = (inner, within),
                Some(Body::Packed(leaf)) => return Items { leaf: &leaf[offset(leaf, within)..], ..items },
                _ => return items,
            }
        }
    }

    /// Appends a range of the encoded items.
    pub(super) fn put_encoded(&self, range: Range<usize>, out: &mut Vec<u8>) {
        put_encoded(&self.root, range, out);
    }

    /// Replaces a range of items by encoded ones.
    pub(super) fn splice(&mut self, range: Range<usize>, new: &[u8]) {
        let root = Arc::make_mut(&mut self.root);
        splice(root, range, new);
        if root.len() > CHILDREN_MAX {
            self.root = root_of(std::mem::take(root));
        }
        while let [Child { body: Body::Inner(only), .. }] = &self.root[..] {
            self.root = only.clone();
        }
    }

    /// Changes the item at a position, which must be a container.
    pub(super) fn update(&mut self, position: usize, change: impl FnOnce(&mut Container)) {
        update(&mut self.root, position, change);
    }
}

impl Child {
    fn packed(bytes: &[u8], items: usize) -> Self {
        Self { items: items as u32, bytes: bytes.len() as u32, body: Body::Packed(bytes.into()) }
    }

    fn inner(children: Vec<Self>) -> Self {
        let (items, bytes) =
            children.iter().fold((0, 0), |sum, child| (sum.0 + child.items, sum.1 + child.bytes));
        Self { items, bytes, body: Body::Inner(Arc::new(children)) }
    }

    fn into_children(self) -> Vec<Self> {
        let Body::Inner(children) = self.body else { unreachable!("all leaves have the same depth") };
        Arc::unwrap_or_clone(children)
    }
}

/// The child that has a position, and the position within it. The end is at the start of a child that does
/// not exist.
fn locate(children: &[Child], mut position: usize) -> (usize, usize) {
    for (at, child) in children.iter().enumerate() {
        match position.checked_sub(child.items as usize) {
            Some(rest) => position = rest,
            None => return (at, position),
        }
    }
    (children.len(), 0)
}

fn fits_leaf(bytes: usize, items: usize) -> bool {
    bytes <= LEAF_BYTES_MAX && items <= LEAF_ITEMS_MAX
}

fn leaves(mut rest: &[u8]) -> Vec<Child> {
    let mut leaves = Vec::new();
    while !rest.is_empty() {
        let (mut bytes, mut items) = (0, 0);
        for item in encoding::values(rest) {
            if items > 0 && !fits_leaf(bytes + item.len(), items + 1) {
                break;
            }
            (bytes, items) = (bytes + item.len(), items + 1);
        }
        let leaf;
        (leaf, rest) = rest.split_at(bytes);
        leaves.push(match is_large(leaf) {
            true => Child { items: 1, bytes: bytes as u32, body: Body::Large(Container::new(leaf)) },
            false => Child::packed(leaf, items),
        });
    }
    leaves
}

/// Divides children evenly among the fewest parents.
fn parents_of(children: Vec<Child>) -> impl Iterator<Item = Child> {
    let (count, mut children) = (children.len().div_ceil(CHILDREN_MAX), children.into_iter());
    (1..=count).rev().map(move |parents| match parents {
        // This reuses the allocation.
        _ if count == 1 => Child::inner(std::mem::take(&mut children).collect()),
        _ => {
            let share = children.len().div_ceil(parents);
            Child::inner(children.by_ref().take(share).collect())
        }
    })
}

fn root_of(mut children: Vec<Child>) -> Arc<Vec<Child>> {
    while children.len() > CHILDREN_MAX {
        children = parents_of(children).collect();
    }
    Arc::new(children)
}

/// May leave too many children, or none.
fn splice(children: &mut Vec<Child>, range: Range<usize>, new: &[u8]) {
    let Some(Child { body: Body::Inner(_), items, .. }) = children.last() else {
        return splice_leaves(children, range, new);
    };
    let (mut first, start) = match locate(children, range.start) {
        (at, _) if at == children.len() => (at - 1, *items as usize),
        found => found,
    };
    let last = if range.is_empty() { first } else { locate(children, range.end - 1).0 };
    // The children between the first and the last one are removed whole.
    let mut affected = children.drain(first..=last);
    let mut joined = affected.next().map(Child::into_children).unwrap_or_default();
    joined.extend(affected.next_back().into_iter().flat_map(Child::into_children));
    let between: usize = affected.map(|child| child.items as usize).sum();
    splice(&mut joined, start..start + range.len() - between, new);
    if joined.len() <= CHILDREN_MAX / 4 {
        if first < children.len() {
            joined.extend(children.remove(first).into_children());
        } else if let Some(previous) = children.pop() {
            joined.splice(..0, previous.into_children());
            first -= 1;
        }
    }
    children.splice(first..first, parents_of(joined));
}

fn splice_leaves(children: &mut Vec<Child>, range: Range<usize>, new: &[u8]) {
    let [(first, start), (last, end)] = [range.start, range.end].map(|position| locate(children, position));
    let split = |at: usize, within| match children.get(at).map(|child| &child.body) {
        Some(Body::Packed(leaf)) if within > 0 => leaf.split_at(offset(leaf, within)),
        _ => Default::default(),
    };
    let new = leaves(&[split(first, start).0, new, split(last, end).1].concat());
    let after = first + new.len();
    children.splice(first..last + usize::from(end > 0), new);
    join_leaves(children, after);
    join_leaves(children, first);
}

/// Appends the leaf at `at` to the previous one, if it fits.
fn join_leaves(children: &mut Vec<Child>, at: usize) {
    if let Some([a, b]) = children.get(at.saturating_sub(1)..=at)
        && let (Body::Packed(left), Body::Packed(right), items) =
            (&a.body, &b.body, (a.items + b.items) as usize)
        && fits_leaf(left.len() + right.len(), items)
    {
        children[at - 1] = Child::packed(&[&left[..], right].concat(), items);
        children.remove(at);
    }
}

/// Returns the new size of the children.
fn update(children: &mut Arc<Vec<Child>>, position: usize, change: impl FnOnce(&mut Container)) -> u32 {
    let children = Arc::make_mut(children);
    let (at, within) = locate(children, position);
    children[at].bytes = match &mut children[at].body {
        Body::Inner(inner) => update(inner, within, change),
        Body::Large(container) => {
            change(Arc::make_mut(container));
            container.byte_len() as u32
        }
        Body::Packed(_) => unreachable!("the item is a container"),
    };
    children.iter().map(|child| child.bytes).sum()
}

fn put_encoded(children: &[Child], mut range: Range<usize>, out: &mut Vec<u8>) {
    for child in children {
        let own = split_range(&mut range, child.bytes as usize);
        match &child.body {
            _ if own.is_empty() => {}
            Body::Packed(leaf) => out.extend_from_slice(&leaf[own]),
            Body::Large(container) => Node(Borrowed::Large(container)).put_encoded(own, out),
            Body::Inner(inner) => put_encoded(inner, own, out),
        }
    }
}

/// Returns the part of a range below `at`, and makes the rest relative to `at`.
pub(super) fn split_range(range: &mut Range<usize>, at: usize) -> Range<usize> {
    let below = range.start.min(at)..range.end.min(at);
    *range = range.start - below.start..range.end - below.end;
    below
}

/// The items of an array or object.
pub(super) struct Items<'a> {
    leaf: &'a [u8],
    parents: Vec<slice::Iter<'a, Child>>,
}

impl<'a> Items<'a> {
    pub(super) fn packed(leaf: &'a [u8]) -> Self {
        Self { leaf, parents: Vec::new() }
    }
}

impl<'a> Iterator for Items<'a> {
    type Item = Node<'a>;

    #[inline]
    fn next(&mut self) -> Option<Node<'a>> {
        while self.leaf.is_empty() {
            match self.parents.last_mut()?.next().map(|child| &child.body) {
                Some(Body::Packed(leaf)) => self.leaf = leaf,
                Some(Body::Large(container)) => return Some(Node(Borrowed::Large(container))),
                Some(Body::Inner(children)) => self.parents.push(children.iter()),
                None => _ = self.parents.pop(),
            }
        }
        encoding::take(&mut self.leaf).map(Node::packed)
    }
}

impl Footprint for Sequence {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        let (mut height, mut children) = (0, &self.root);
        while let Some(Child { body: Body::Inner(inner), .. }) = children.first() {
            (height, children) = (height + 1, inner);
        }
        visitor.root(&self.root, height);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        self.root.relocate(mover);
    }
}

footprint!(Child: body; items, bytes);

impl Footprint for Body {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        match self {
            Self::Packed(leaf) => leaf.visit(visitor),
            Self::Large(container) => visitor.root(container, 0),
            Self::Inner(children) => visitor.child(children),
        }
    }

    fn relocate(&mut self, mover: &mut Mover) {
        match self {
            Self::Packed(leaf) => leaf.relocate(mover),
            Self::Large(container) => container.relocate(mover),
            Self::Inner(children) => children.relocate(mover),
        }
    }
}
