//! The difference between a tree and a changed clone of it. Shared subtrees are skipped, so the cost follows
//! the size of the change.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Node, Tree};

impl<E: Clone> Tree<E> {
    /// Calls `visit` with the old and the new form of each element that may differ, in order. Both trees must
    /// be sorted by `order`, without duplicates. Which equal pairs are visited depends on the history of the
    /// trees, so the caller must compare each pair.
    pub fn diff<'a>(
        &'a self,
        new: &'a Self,
        order: impl Fn(&E, &E) -> Ordering,
        mut visit: impl FnMut(Option<&'a E>, Option<&'a E>),
    ) {
        let (mut olds, mut news) = (vec![&self.root], vec![&new.root]);
        (new.root.height()..self.root.height()).for_each(|_| olds = children(&olds));
        (self.root.height()..new.root.height()).for_each(|_| news = children(&news));
        for height in (0..=self.root.height().min(new.root.height())).rev() {
            let [in_old, in_new] =
                [&olds, &news].map(|nodes| BTreeSet::from_iter(nodes.iter().map(|node| node.address())));
            olds.retain(|node| !in_new.contains(&node.address()));
            news.retain(|node| !in_old.contains(&node.address()));
            if height > 0 {
                (olds, news) = (children(&olds), children(&news));
            }
        }
        let [mut olds, mut news] =
            [olds, news].map(|leaves| leaves.into_iter().flat_map(Node::elements).peekable());
        loop {
            match olds.peek().zip(news.peek()).map(|(old, new)| order(old, new)) {
                Some(Ordering::Less) => visit(olds.next(), None),
                Some(Ordering::Greater) => visit(None, news.next()),
                _ => match (olds.next(), news.next()) {
                    (None, None) => return,
                    (old, new) => visit(old, new),
                },
            }
        }
    }
}

fn children<'a, E>(nodes: &[&'a Node<E>]) -> Vec<&'a Node<E>> {
    let of = |node: &&'a Node<E>| match node {
        Node::Leaf(_) => &[][..],
        Node::Inner(children) => &children[..],
    };
    nodes.iter().flat_map(of).map(|child| &child.node).collect()
}

impl<E> Node<E> {
    pub(super) fn height(&self) -> usize {
        match self {
            Self::Leaf(_) => 0,
            Self::Inner(children) => 1 + children[0].node.height(),
        }
    }

    fn address(&self) -> usize {
        match self {
            Self::Leaf(elements) => Arc::as_ptr(elements).addr(),
            Self::Inner(children) => Arc::as_ptr(children).addr(),
        }
    }

    fn elements(&self) -> &[E] {
        match self {
            Self::Leaf(elements) => elements,
            Self::Inner(_) => &[],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_change_of_a_large_tree_visits_few_elements() {
        for len in [0, 1, 64, 2048, 100_000] {
            let old = Tree::from_ordered((0..len).map(|n| 2 * n));
            let mut new = old.clone();
            new.insert(len, 2 * len + 1);
            new.remove(len / 2);
            let (mut visited, mut changed) = (0, Vec::new());
            old.diff(&new, Ord::cmp, |old, new| {
                visited += 1;
                changed.extend((old != new).then_some((old.copied(), new.copied())));
            });
            let expected = [(Some(len / 2 * 2), None), (None, Some(2 * len + 1))];
            assert_eq!(changed, if len == 0 { &[][..] } else { &expected });
            assert!(visited <= 3 * 64, "{visited} of {len}");
        }
    }
}
