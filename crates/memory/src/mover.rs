//! [`Mover`]: copies allocations out of pages that are mostly empty, so that the allocator can release those
//! pages.
//!
//! Only memory with one owner is moved, and its length and its capacity stay the same.

use std::collections::VecDeque;
use std::sync::Arc;

/// The allocator gives a larger block pages of its own.
const MOVED_BYTES_MAX: usize = 64 << 10;
/// Copying this many bytes counts as much as visiting one element.
const BYTES_PER_WORK: usize = 256;

/// Whether the allocation that contains this address is in a page that is mostly empty. The address is that
/// of live heap memory.
pub type IsSparse = fn(*const u8) -> bool;

/// One pass over some data, in slices. The data may change between them, so a pass may miss a part or repeat
/// it.
#[derive(Debug)]
pub struct Mover {
    is_sparse: IsSparse,
    work_left: usize,
    /// The indexes at which this slice starts, the outermost last.
    resume_at: Vec<usize>,
    /// The same for the next slice. It is empty until this one has stopped.
    stopped_at: Vec<usize>,
    /// The number of allocations that were moved.
    pub moved: u64,
    /// The number of allocations that were examined and stayed.
    pub kept: u64,
}

impl Mover {
    /// Starts a pass.
    #[must_use]
    pub fn new(is_sparse: IsSparse) -> Self {
        Self { is_sparse, work_left: 0, resume_at: Vec::new(), stopped_at: Vec::new(), moved: 0, kept: 0 }
    }

    /// Runs `visit` for about `work` elements, from where the last slice has stopped. Returns whether more
    /// remain.
    pub fn slice(&mut self, work: usize, visit: impl FnOnce(&mut Self)) -> bool {
        self.work_left = work;
        self.resume_at = std::mem::take(&mut self.stopped_at);
        visit(self);
        !self.stopped_at.is_empty()
    }

    /// Visits `count` parts by their index. A value with several parts must use this, so that a slice can
    /// stop between them.
    pub fn parts(&mut self, count: usize, mut visit: impl FnMut(usize, &mut Self)) {
        let first = self.resume_at.pop().unwrap_or(0);
        for at in first..count {
            // Each slice finishes at least one part, so a pass ends.
            if self.work_left == 0 && at > first {
                return self.stopped_at.push(at);
            }
            self.work_left = self.work_left.saturating_sub(1);
            visit(at, self);
            self.resume_at.clear();
            if !self.stopped_at.is_empty() {
                return self.stopped_at.push(at);
            }
        }
    }

    /// Visits the elements of a slice.
    pub fn each<T>(&mut self, elements: &mut [T], mut visit: impl FnMut(&mut T, &mut Self)) {
        self.parts(elements.len(), |at, mover| visit(&mut elements[at], mover));
    }

    /// Whether to move the allocation of `bytes` that `part` is in.
    fn wants<T: ?Sized>(&mut self, part: &T, bytes: usize) -> bool {
        if bytes > MOVED_BYTES_MAX || size_of_val(part) == 0 {
            return false;
        }
        let is_wanted = (self.is_sparse)(std::ptr::from_ref(part).cast());
        if is_wanted {
            self.moved += 1;
            self.work_left = self.work_left.saturating_sub(bytes / BYTES_PER_WORK);
        } else {
            self.kept += 1;
        }
        is_wanted
    }

    /// Moves the buffer of a vector, but not what its elements own.
    pub fn vector<T>(&mut self, vector: &mut Vec<T>) {
        if self.wants(&vector[..], vector.capacity() * size_of::<T>()) {
            let mut moved = Vec::with_capacity(vector.capacity());
            moved.append(vector);
            *vector = moved;
        }
    }

    pub(crate) fn deque<T>(&mut self, deque: &mut VecDeque<T>) {
        if self.wants(deque.as_slices().0, deque.capacity() * size_of::<T>()) {
            let mut moved = VecDeque::with_capacity(deque.capacity());
            moved.append(deque);
            *deque = moved;
        }
    }

    /// Moves a boxed slice, but not what its elements own.
    pub fn boxed_slice<T>(&mut self, slice: &mut Box<[T]>) {
        if self.wants(&**slice, size_of_val(&**slice)) {
            let mut moved = Vec::with_capacity(slice.len());
            moved.extend(std::mem::take(slice));
            *slice = moved.into_boxed_slice();
        }
    }

    pub(crate) fn shared_bytes(&mut self, bytes: &mut Arc<[u8]>) {
        if Arc::get_mut(bytes).is_some() && self.wants(&**bytes, bytes.len()) {
            *bytes = Arc::from(&**bytes);
        }
    }

    pub(crate) fn boxed<T>(&mut self, place: &mut Box<T>) {
        if self.wants(&**place, size_of::<T>()) {
            let new = Box::new_uninit();
            replace_with(place, |old| Box::write(new, *old));
        }
    }

    /// Returns the contents, unless they are shared.
    pub(crate) fn shared<'a, T>(&mut self, place: &'a mut Arc<T>) -> Option<&'a mut T> {
        if Arc::get_mut(place).is_some() && self.wants(&**place, size_of::<T>()) {
            // The old block is freed first, but its page is not the one that the allocator fills next.
            replace_with(place, |old| Arc::try_unwrap(old).map_or_else(|shared| shared, Arc::new));
        }
        Arc::get_mut(place)
    }
}

/// Replaces a value by a function of it. A panic in that function aborts the process.
#[allow(unsafe_code, reason = "there is no placeholder for a value of any type")]
fn replace_with<T>(place: &mut T, replace: impl FnOnce(T) -> T) {
    struct Abort;
    impl Drop for Abort {
        fn drop(&mut self) {
            std::process::abort();
        }
    }

    let on_panic = Abort;
    // SAFETY: `place` is valid and exclusive. It gets a new value before anything can read or drop it,
    // because the function cannot unwind.
    unsafe { std::ptr::write(place, replace(std::ptr::read(place))) };
    std::mem::forget(on_panic);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Footprint;

    type Data = Vec<Arc<Vec<Arc<[u8]>>>>;

    fn data() -> Data {
        let row = |row: u8| Arc::new(Vec::from_iter((0..10).map(|n| Arc::from([row, n]))));
        Vec::from_iter((0..10).map(row))
    }

    /// The number of slices of a pass that moves everything, and the number of moves.
    fn pass(data: &mut Data, work: usize) -> (usize, u64) {
        let (mut mover, mut slices) = (Mover::new(|_| true), 1);
        while mover.slice(work, |mover| data.relocate(mover)) {
            slices += 1;
        }
        (slices, mover.moved)
    }

    #[test]
    fn a_pass_reaches_everything_in_slices_of_any_size() {
        assert_eq!(pass(&mut data(), 1000), (1, 1 + 10 * 2 + 100));
        for work in [0, 1, 3, 17] {
            let mut moved = data();
            let addresses =
                |data: &Data| Vec::from_iter(data.iter().flat_map(|row| row.iter().map(|it| it.as_ptr())));
            let before = addresses(&moved);
            assert!((6..=100).contains(&pass(&mut moved, work).0), "{work}");
            assert!(before.iter().zip(addresses(&moved)).all(|(before, after)| *before != after), "{work}");
            assert_eq!(moved, data());
        }
    }

    #[test]
    fn shared_memory_stays() {
        let mut data = data();
        let (row, element) = (data[0].clone(), data[1][0].clone());
        assert_eq!(pass(&mut data, 1000).1, 1 + 9 * 2 + 89);
        assert!(Arc::ptr_eq(&row, &data[0]) && Arc::ptr_eq(&element, &data[1][0]));
    }
}
