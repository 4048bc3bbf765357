//! A copy-on-write B+tree with subtree counts, used as an indexable sequence.
//!
//! Large sets, hashes, sorted sets, streams and job queues are stored in it. Cloning takes constant time, and
//! a later change to either clone copies one node per level. A snapshot therefore retains a value with a
//! million elements for the cost of a pointer (R9). The counts in the inner nodes make it an order-statistic
//! tree (Knuth, TAOCP 3, 6.2.3): finding the element at a position, or the position of an element, takes
//! logarithmic time.
//!
//! The tree does not sort. The caller maintains the order, and finds positions with [`Tree::position`], which
//! works like `partition_point`. `range` has the iterator, `search` the descent by position or by key, and
//! `diff` the comparison of two clones.

mod diff;
mod range;

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use quorate_memory::{Footprint, Mover, Visitor};

use search::{ByKey, ByPosition, Descent};

pub use range::Range;
pub use search::Seek;

/// The maximum number of elements in a leaf.
const LEAF_LEN_MAX: usize = 64;

/// The maximum number of children of an inner node.
const INNER_LEN_MAX: usize = 32;

/// A node grows by this many slots instead of doubling. Random insertions fill nodes to 2/3 on average, so
/// doubling would waste the last third.
const GROWTH_STEP: usize = 8;

/// An indexable sequence with logarithmic operations and constant-time clones.
#[derive(Clone)]
pub struct Tree<E> {
    root: Node<E>,
    len: usize,
}

#[derive(Clone)]
enum Node<E> {
    Leaf(Arc<Vec<E>>),
    Inner(Arc<Vec<Child<E>>>),
}

#[derive(Clone)]
struct Child<E> {
    /// A copy of the first element of the subtree, so that a search reads only the nodes on its path.
    first: E,
    /// The number of elements in the subtree.
    len: usize,
    node: Node<E>,
}

impl<E: Clone> Default for Tree<E> {
    fn default() -> Self {
        Self::new()
    }
}

impl<E: Clone> Tree<E> {
    /// An empty sequence.
    pub fn new() -> Self {
        Self { root: Node::Leaf(Arc::new(Vec::new())), len: 0 }
    }

    /// Bulk-loads a tree. This is faster than repeated insertion and leaves the nodes full.
    pub fn from_ordered(elements: impl IntoIterator<Item = E>) -> Self {
        let mut elements = elements.into_iter();
        let mut level: Vec<Child<E>> = Vec::new();
        let mut len = 0;
        loop {
            let leaf: Vec<E> = elements.by_ref().take(LEAF_LEN_MAX).collect();
            let Some(first) = leaf.first() else { break };
            len += leaf.len();
            level.push(Child { first: first.clone(), len: leaf.len(), node: Node::Leaf(Arc::new(leaf)) });
        }
        while level.len() > 1 {
            let mut above = Vec::with_capacity(level.len() / INNER_LEN_MAX + 1);
            let mut children = level.into_iter();
            loop {
                let node: Vec<Child<E>> = children.by_ref().take(INNER_LEN_MAX).collect();
                if node.is_empty() {
                    break;
                }
                above.push(Child::above(node));
            }
            level = above;
        }
        level.pop().map_or_else(Self::new, |child| Self { root: child.node, len })
    }

    /// Number of elements.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the tree has no elements.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The number of leading elements for which `is_before` is true. As for `partition_point`, it must be
    /// false for all others.
    pub fn position(&self, is_before: impl Fn(&E) -> bool) -> usize {
        let mut node = &self.root;
        let mut position = 0;
        loop {
            match node {
                Node::Leaf(elements) => return position + elements.partition_point(is_before),
                Node::Inner(children) => {
                    let i = children.partition_point(|child| is_before(&child.first)).saturating_sub(1);
                    position += children[..i].iter().map(|child| child.len).sum::<usize>();
                    node = &children[i].node;
                }
            }
        }
    }

    /// The element at a position.
    pub fn get(&self, position: usize) -> Option<&E> {
        let (leaf, begin) = self.leaf_at(position)?;
        leaf.get(position - begin)
    }

    /// Looks up the element that matches `seek`.
    pub fn find(&self, seek: &impl Seek<E>) -> Option<&E> {
        let mut descent = ByKey::new(seek);
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(elements) => {
                    let found = elements.get(descent.index(elements));
                    return found.filter(|element| seek.order(element) == Ordering::Equal);
                }
                Node::Inner(children) => node = &children[descent.child(children)].node,
            }
        }
    }

    /// Modifies the element at a position, or returns `None` if there is none. The change must not affect the
    /// order.
    pub fn update<R>(&mut self, position: usize, change: impl FnOnce(&mut E) -> R) -> Option<R> {
        (position < self.len).then(|| self.root.update(ByPosition(position), change).0)
    }

    /// Modifies the element that matches `seek`, which must exist. The change must not affect the order.
    pub fn update_at<R>(&mut self, seek: &impl Seek<E>, change: impl FnOnce(&mut E) -> R) -> R {
        self.root.update(ByKey::new(seek), change).0
    }

    /// Modifies all elements, in their order. The change must not affect the order.
    pub fn update_all(&mut self, mut change: impl FnMut(&mut E)) {
        self.root.update_all(&mut change);
    }

    /// Inserts an element before `position`, which may equal the length.
    ///
    /// # Panics
    /// If `position` is greater than the length.
    pub fn insert(&mut self, position: usize, element: E) {
        assert!(position <= self.len, "position {position} exceeds the length {}", self.len);
        self.insert_along(ByPosition(position), element);
    }

    /// Inserts an element where `seek` belongs. No existing element may match `seek`.
    pub fn insert_at(&mut self, seek: &impl Seek<E>, element: E) {
        self.insert_along(ByKey::new(seek), element);
    }

    fn insert_along(&mut self, descent: impl Descent<E>, element: E) {
        self.len += 1;
        let (right, _) = self.root.insert(descent, element, true);
        if let Some(right) = right {
            let left = std::mem::replace(&mut self.root, Node::Leaf(Arc::default()));
            let left = Child { first: left.first().clone(), len: self.len - right.len, node: left };
            self.root = Node::Inner(Arc::new(vec![left, right]));
        }
    }

    /// Removes the element at a position.
    pub fn remove(&mut self, position: usize) -> Option<E> {
        (position < self.len).then(|| self.remove_along(ByPosition(position)))
    }

    /// Removes the element that matches `seek`, which must exist.
    pub fn remove_at(&mut self, seek: &impl Seek<E>) -> E {
        self.remove_along(ByKey::new(seek))
    }

    fn remove_along(&mut self, descent: impl Descent<E>) -> E {
        self.len -= 1;
        let (element, _) = self.root.remove(descent);
        while let Node::Inner(children) = &self.root
            && children.len() == 1
        {
            self.root = children[0].node.clone();
        }
        element
    }

    /// A double-ended iterator over a range of positions.
    ///
    /// # Panics
    /// If the range extends past the end.
    pub fn range(&self, range: std::ops::Range<usize>) -> Range<'_, E> {
        Range::new(self, range)
    }

    /// All elements.
    pub fn iter(&self) -> Range<'_, E> {
        self.range(0..self.len)
    }

    /// The leaf that contains a position, and the position of its first element.
    fn leaf_at(&self, position: usize) -> Option<(&[E], usize)> {
        if position >= self.len {
            return None;
        }
        let mut node = &self.root;
        let mut begin = 0;
        loop {
            match node {
                Node::Leaf(elements) => return Some((elements, begin)),
                Node::Inner(children) => {
                    let (i, before) = child_at(children, position - begin);
                    begin += before;
                    node = &children[i].node;
                }
            }
        }
    }
}

impl<E: Clone + fmt::Debug> fmt::Debug for Tree<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

/// The index of the child that contains a position, and the number of elements before that child.
fn child_at<E>(children: &[Child<E>], position: usize) -> (usize, usize) {
    let mut before = 0;
    for (i, child) in children.iter().enumerate() {
        if position < before + child.len {
            return (i, before);
        }
        before += child.len;
    }
    let last = children.len() - 1;
    (last, before - children[last].len)
}

impl<E: Clone> Child<E> {
    fn above(children: Vec<Self>) -> Self {
        let len = children.iter().map(|child| child.len).sum();
        Self { first: children[0].first.clone(), len, node: Node::Inner(Arc::new(children)) }
    }
}

impl<E: Clone> Node<E> {
    /// The first element. The node must not be empty.
    fn first(&self) -> &E {
        match self {
            Self::Leaf(elements) => &elements[0],
            Self::Inner(children) => &children[0].first,
        }
    }

    /// The number of elements of a leaf, or of children of an inner node.
    fn width(&self) -> usize {
        match self {
            Self::Leaf(elements) => elements.len(),
            Self::Inner(children) => children.len(),
        }
    }

    /// Whether the node is less than 25 % full and should be merged with a sibling.
    fn is_underfull(&self) -> bool {
        match self {
            Self::Leaf(elements) => elements.len() < LEAF_LEN_MAX / 4,
            Self::Inner(children) => children.len() < INNER_LEN_MAX / 4,
        }
    }

    /// Modifies an element. Also returns whether it is the first one of this subtree.
    fn update<R>(&mut self, mut descent: impl Descent<E>, change: impl FnOnce(&mut E) -> R) -> (R, bool) {
        match self {
            Self::Leaf(elements) => {
                let index = descent.index(elements);
                (change(&mut Arc::make_mut(elements)[index]), index == 0)
            }
            Self::Inner(children) => {
                let children = Arc::make_mut(children);
                let i = descent.child(children);
                let (result, is_first) = children[i].node.update(descent, change);
                if is_first {
                    children[i].first = children[i].node.first().clone();
                }
                (result, is_first && i == 0)
            }
        }
    }

    fn update_all(&mut self, change: &mut impl FnMut(&mut E)) {
        match self {
            Self::Leaf(elements) => Arc::make_mut(elements).iter_mut().for_each(change),
            Self::Inner(children) => {
                for child in Arc::make_mut(children) {
                    child.node.update_all(change);
                    child.first = child.node.first().clone();
                }
            }
        }
    }

    /// Inserts an element. Returns the new right sibling if the node split, and whether the element is now
    /// the first one of this subtree. `is_last` is true for the rightmost node of its level.
    fn insert(
        &mut self,
        mut descent: impl Descent<E>,
        element: E,
        is_last: bool,
    ) -> (Option<Child<E>>, bool) {
        match self {
            Self::Leaf(elements) => {
                let elements = Arc::make_mut(elements);
                let index = descent.index(elements);
                (insert_into_leaf(elements, index, element, is_last), index == 0)
            }
            Self::Inner(children) => {
                let children = Arc::make_mut(children);
                let i = descent.child(children);
                let is_last = is_last && i + 1 == children.len();
                let (right, is_first) = children[i].node.insert(descent, element, is_last);
                children[i].len += 1;
                if is_first {
                    children[i].first = children[i].node.first().clone();
                }
                let is_first = is_first && i == 0;
                let Some(right) = right else { return (None, is_first) };
                children[i].len -= right.len;
                insert(children, i + 1, right);
                if children.len() <= INNER_LEN_MAX {
                    return (None, is_first);
                }
                let at = if is_last { INNER_LEN_MAX } else { INNER_LEN_MAX / 2 };
                (Some(Child::above(split_off(children, at))), is_first)
            }
        }
    }

    /// Removes an element. Also returns whether it was the first one of this subtree.
    fn remove(&mut self, mut descent: impl Descent<E>) -> (E, bool) {
        match self {
            Self::Leaf(elements) => {
                let index = descent.index(elements);
                (remove(Arc::make_mut(elements), index), index == 0)
            }
            Self::Inner(children) => {
                let children = Arc::make_mut(children);
                let i = descent.child(children);
                let (element, was_first) = children[i].node.remove(descent);
                children[i].len -= 1;
                if children[i].len == 0 {
                    remove(children, i);
                    return (element, was_first && i == 0);
                }
                if was_first {
                    children[i].first = children[i].node.first().clone();
                }
                if children[i].node.is_underfull() && children.len() > 1 {
                    merge_children(children, i.min(children.len() - 2));
                }
                (element, was_first && i == 0)
            }
        }
    }
}

/// Inserts an element, and returns the new right sibling if the leaf split.
fn insert_into_leaf<E: Clone>(
    elements: &mut Vec<E>,
    index: usize,
    element: E,
    is_last: bool,
) -> Option<Child<E>> {
    if elements.len() < LEAF_LEN_MAX {
        insert(elements, index, element);
        return None;
    }
    // When appending, split at the end, so that sequential insertion leaves full nodes.
    let at = if is_last && index == elements.len() { LEAF_LEN_MAX } else { LEAF_LEN_MAX / 2 };
    let mut right = split_off(elements, at);
    if index > at || at == LEAF_LEN_MAX {
        insert(&mut right, index - at, element);
    } else {
        insert(elements, index, element);
    }
    let first = right[0].clone();
    Some(Child { first, len: right.len(), node: Node::Leaf(Arc::new(right)) })
}

/// Inserts into a node, growing its capacity by at most [`GROWTH_STEP`].
fn insert<T>(elements: &mut Vec<T>, position: usize, element: T) {
    if elements.len() == elements.capacity() {
        elements.reserve_exact(GROWTH_STEP);
    }
    elements.insert(position, element);
}

/// Removes from a node, and shrinks the node when half of its capacity is unused.
fn remove<T>(elements: &mut Vec<T>, position: usize) -> T {
    let element = elements.remove(position);
    if elements.capacity() > 2 * elements.len() + GROWTH_STEP {
        elements.shrink_to(elements.len() + GROWTH_STEP / 2);
    }
    element
}

/// Splits an overfull node at `at`. Both halves are reallocated, because allocators do not reclaim part of an
/// allocation.
fn split_off<T>(elements: &mut Vec<T>, at: usize) -> Vec<T> {
    let mut right = Vec::with_capacity(elements.len() - at + GROWTH_STEP);
    right.extend(elements.drain(at..));
    if elements.capacity() > at + GROWTH_STEP {
        let mut left = Vec::with_capacity(at + GROWTH_STEP);
        left.append(elements);
        *elements = left;
    }
    right
}

/// Merges children `i` and `i + 1` if the result is at most 75 % full.
fn merge_children<E: Clone>(children: &mut Vec<Child<E>>, i: usize) {
    let width = children[i].node.width() + children[i + 1].node.width();
    let max = match &children[i].node {
        Node::Leaf(_) => LEAF_LEN_MAX * 3 / 4,
        Node::Inner(_) => INNER_LEN_MAX * 3 / 4,
    };
    if width > max {
        return;
    }
    let right = children.remove(i + 1);
    let left = &mut children[i];
    left.len += right.len;
    match (&mut left.node, right.node) {
        (Node::Leaf(left), Node::Leaf(right)) => Arc::make_mut(left).extend_from_slice(&right),
        (Node::Inner(left), Node::Inner(right)) => Arc::make_mut(left).extend_from_slice(&right),
        _ => unreachable!("all leaves have the same depth"),
    }
}

impl<E: Footprint + Clone> Footprint for Tree<E> {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        match &self.root {
            Node::Leaf(elements) => visitor.root(elements, 0),
            Node::Inner(children) => visitor.root(children, self.root.height()),
        }
    }

    fn relocate(&mut self, mover: &mut Mover) {
        match &mut self.root {
            Node::Leaf(elements) => elements.relocate(mover),
            Node::Inner(children) => children.relocate(mover),
        }
    }
}

impl<E: Footprint + Clone> Footprint for Child<E> {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        visitor.alias(&self.first);
        match &self.node {
            Node::Leaf(elements) => visitor.child(elements),
            Node::Inner(children) => visitor.child(children),
        }
    }

    fn relocate(&mut self, mover: &mut Mover) {
        mover.parts(2, |part, mover| match (part, &mut self.node) {
            (0, Node::Leaf(elements)) => {
                // The copy would keep the first element in its place, and with it one page for each leaf.
                if let Some([first, .., last]) = Arc::get_mut(elements).map(Vec::as_mut_slice) {
                    self.first = last.clone();
                    first.relocate(mover);
                    self.first = first.clone();
                }
            }
            (0, Node::Inner(_)) => self.first.relocate(mover),
            (_, Node::Leaf(elements)) => elements.relocate(mover),
            (_, Node::Inner(children)) => children.relocate(mover),
        });
    }
}

pub(crate) mod search;
#[cfg(test)]
mod tests;
