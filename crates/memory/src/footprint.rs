//! [`Footprint`]: how a type lists its allocations.
//!
//! A value *owns* the allocations that a clone copies, and has *references* to those that a clone shares.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::mover::Mover;
use crate::size_class::allocated_bytes;

/// The reference counts in front of the contents of an `Arc`.
const ARC_BYTES: usize = 2 * size_of::<usize>();
/// More than the height of any tree.
const LEVELS: u16 = 32;
/// The rank of an allocation that has no references.
const BUFFER: u16 = u16::MAX;

/// A type whose heap memory can be counted.
pub trait Footprint: Send + Sync + 'static {
    /// Reports what the value owns, and its references.
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>);

    /// Offers the same allocations to a [`Mover`].
    fn relocate(&mut self, mover: &mut Mover);
}

/// Relocates several fields as the [parts](Mover::parts) of one value.
#[macro_export]
macro_rules! relocate_all {
    ($mover:expr; $($part:expr),+) => {
        $mover.each(
            &mut [$($part as &mut dyn $crate::Footprint),+],
            |part, mover| $crate::Footprint::relocate(&mut **part, mover)
        )
    };
}

/// Implements [`Footprint`] for a struct. The fields after the semicolon have no heap memory. A field that is
/// not listed does not compile.
#[macro_export]
macro_rules! footprint {
    ($type:ty: $($field:ident),+ $(; $($plain:ident),+)?) => {
        impl $crate::Footprint for $type {
            fn visit<'a>(&'a self, visitor: &mut $crate::Visitor<'a>) {
                let Self { $($field,)+ $($($plain: _),+)? } = self;
                $($crate::Footprint::visit($field, visitor);)+
            }

            fn relocate(&mut self, mover: &mut $crate::Mover) {
                $crate::relocate_all!(mover; $(&mut self.$field),+);
            }
        }
    };
}

/// An `Arc` of any type.
pub(crate) trait Shared {
    /// Visits the allocation and its contents.
    fn open<'a>(&'a self, visitor: &mut Visitor<'a>);
    fn is_unique(&self) -> bool;
    fn handle(&self) -> Handle;
}

/// An owned reference.
pub(crate) enum Handle {
    Bytes(Arc<[u8]>),
    Node(Arc<dyn Footprint>),
}

macro_rules! shared {
    ($([$($generics:tt)*] $contents:ty => $variant:ident),+) => {$(
        impl<$($generics)*> Shared for Arc<$contents> {
            fn open<'a>(&'a self, visitor: &mut Visitor<'a>) {
                visitor.allocation(ARC_BYTES + size_of_val(&**self));
                (**self).visit(visitor);
            }

            fn is_unique(&self) -> bool {
                Arc::strong_count(self) == 1
            }

            fn handle(&self) -> Handle {
                Handle::$variant(self.clone())
            }
        }
    )+};
}

shared!([T: Footprint] T => Node, [] dyn Footprint => Node, [] [u8] => Bytes);

impl Handle {
    pub(crate) fn target(&self) -> &dyn Shared {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Node(node) => node,
        }
    }
}

/// Whether the references of a part are the ones that count. An allocation may have several references within
/// one value.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    #[default]
    Primary,
    Index,
    Alias,
}

#[derive(Clone, Copy)]
pub(crate) struct Reference<'a> {
    /// Higher than that of the allocation that has the reference, and the same in all versions of a value.
    pub(crate) rank: u16,
    pub(crate) address: usize,
    pub(crate) role: Role,
    /// It is a node of a tree, not an element.
    pub(crate) is_node: bool,
    pub(crate) target: &'a dyn Shared,
}

/// Collects what [`Footprint::visit`] reports.
#[derive(Default)]
pub struct Visitor<'a> {
    pub(crate) bytes: usize,
    /// The number of elements and allocations that were visited.
    pub(crate) work: usize,
    pub(crate) references: Vec<Reference<'a>>,
    /// Whether `references` also gets those that do not count.
    pub(crate) lists_aliases: bool,
    /// The lowest rank for the references of the allocation that is being visited.
    pub(crate) rank: u16,
    pub(crate) role: Role,
}

impl<'a> Visitor<'a> {
    /// Reports the root of a balanced tree. A leaf has the height 0.
    pub fn root<T: Footprint>(&mut self, node: &'a Arc<T>, height: usize) {
        self.push(node, self.rank_at(height), true);
    }

    /// Reports a child of the tree node that is being visited.
    pub fn child<T: Footprint>(&mut self, node: &'a Arc<T>) {
        self.push(node, self.rank, true);
    }

    /// Reports nodes that are at the same depth in all versions of the value.
    pub fn nodes<T: Footprint>(&mut self, nodes: &'a VecDeque<Arc<T>>) {
        self.allocation(nodes.capacity() * size_of::<Arc<T>>());
        nodes.iter().for_each(|node| self.root(node, 0));
    }

    /// Reports shared bytes.
    pub fn buffer(&mut self, bytes: &'a Arc<Vec<u8>>) {
        self.push(bytes, BUFFER, false);
    }

    /// Visits a tree whose elements are clones of those of another tree of the same value.
    pub fn index(&mut self, tree: &'a impl Footprint) {
        self.visit_as(Role::Index, tree);
    }

    /// Visits a clone of another part of the same value.
    pub fn alias(&mut self, part: &'a impl Footprint) {
        self.visit_as(Role::Alias, part);
    }

    pub(crate) fn open(&mut self, reference: Reference<'a>) {
        (self.rank, self.role) = (reference.rank.saturating_add(1), reference.role);
        reference.target.open(self);
    }

    #[inline]
    fn allocation(&mut self, size: usize) {
        if size > 0 {
            self.bytes += allocated_bytes(size);
            self.work += 1;
        }
    }

    fn visit_as(&mut self, role: Role, part: &'a impl Footprint) {
        let outer = self.role;
        self.role = outer.max(role);
        part.visit(self);
        self.role = outer;
    }

    fn rank_at(&self, height: usize) -> u16 {
        self.rank.next_multiple_of(LEVELS) + LEVELS - 1 - height as u16
    }

    fn push<T: ?Sized>(&mut self, target: &'a Arc<T>, rank: u16, is_node: bool)
    where
        Arc<T>: Shared,
    {
        if self.role == Role::Primary || self.role == Role::Index && is_node || self.lists_aliases {
            self.references.push(Reference {
                rank,
                address: Arc::as_ptr(target).addr(),
                role: self.role,
                is_node,
                target,
            });
        }
    }
}

impl Footprint for u8 {
    fn visit<'a>(&'a self, _: &mut Visitor<'a>) {}

    fn relocate(&mut self, _: &mut Mover) {}
}

impl Footprint for u64 {
    fn visit<'a>(&'a self, _: &mut Visitor<'a>) {}

    fn relocate(&mut self, _: &mut Mover) {}
}

impl<T: Footprint> Footprint for [T] {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        if std::mem::needs_drop::<T>() {
            visitor.work += self.len();
            self.iter().for_each(|element| element.visit(visitor));
        }
    }

    fn relocate(&mut self, mover: &mut Mover) {
        if std::mem::needs_drop::<T>() {
            mover.each(self, T::relocate);
        }
    }
}

impl<T: Footprint, const N: usize> Footprint for [T; N] {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        self[..].visit(visitor);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        self[..].relocate(mover);
    }
}

impl<T: Footprint> Footprint for Vec<T> {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        visitor.allocation(self.capacity() * size_of::<T>());
        self[..].visit(visitor);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        mover.vector(self);
        self[..].relocate(mover);
    }
}

impl<T: Footprint> Footprint for VecDeque<T> {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        visitor.allocation(self.capacity() * size_of::<T>());
        self.as_slices().0.visit(visitor);
        self.as_slices().1.visit(visitor);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        mover.deque(self);
        if std::mem::needs_drop::<T>() {
            mover.parts(self.len(), |at, mover| self[at].relocate(mover));
        }
    }
}

impl<T: Footprint> Footprint for Box<T> {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        visitor.allocation(size_of::<T>());
        (**self).visit(visitor);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        mover.boxed(self);
        (**self).relocate(mover);
    }
}

impl<T: Footprint> Footprint for Box<[T]> {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        visitor.allocation(size_of_val(&**self));
        (**self).visit(visitor);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        mover.boxed_slice(self);
        (**self).relocate(mover);
    }
}

impl<T: Footprint> Footprint for Option<T> {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        self.iter().for_each(|value| value.visit(visitor));
    }

    fn relocate(&mut self, mover: &mut Mover) {
        self.iter_mut().for_each(|value| value.relocate(mover));
    }
}

impl<A: Footprint, B: Footprint> Footprint for (A, B) {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        self.0.visit(visitor);
        self.1.visit(visitor);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        relocate_all!(mover; &mut self.0, &mut self.1);
    }
}

impl<T: Footprint> Footprint for Arc<T> {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        visitor.push(self, visitor.rank_at(0), false);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        if let Some(contents) = mover.shared(self) {
            contents.relocate(mover);
        }
    }
}

impl Footprint for Arc<[u8]> {
    #[inline]
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        visitor.push(self, BUFFER, false);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        mover.shared_bytes(self);
    }
}
