//! A double-ended queue in fixed-size pages. Its memory follows its length, and growth never copies it.

use std::collections::VecDeque;

const PAGE_LEN: usize = 256;

/// A queue that grows at the back.
#[derive(Debug)]
pub(in crate::state) struct PagedQueue<T> {
    /// No page is empty, and all but the first and the last are full.
    pages: VecDeque<VecDeque<T>>,
    len: usize,
}

impl<T> PagedQueue<T> {
    pub(in crate::state) fn new() -> Self {
        Self { pages: VecDeque::new(), len: 0 }
    }

    pub(in crate::state) fn len(&self) -> usize {
        self.len
    }

    pub(in crate::state) fn get(&self, index: usize) -> Option<&T> {
        let (page, at) = self.locate(index)?;
        self.pages.get(page)?.get(at)
    }

    pub(in crate::state) fn get_mut(&mut self, index: usize) -> Option<&mut T> {
        let (page, at) = self.locate(index)?;
        self.pages.get_mut(page)?.get_mut(at)
    }

    /// The first element for which `is_before` is false. It must be false for all later ones.
    pub(in crate::state) fn first_not(&self, is_before: impl Fn(&T) -> bool) -> Option<&T> {
        let page = self.pages.get(self.pages.partition_point(|page| page.back().is_some_and(&is_before)))?;
        page.get(page.partition_point(is_before))
    }

    pub(in crate::state) fn push_back(&mut self, element: T) {
        let has_room = |page: &mut VecDeque<T>| page.len() < PAGE_LEN;
        let mut page = self.pages.pop_back_if(has_room).unwrap_or_else(|| VecDeque::with_capacity(PAGE_LEN));
        page.push_back(element);
        self.pages.push_back(page);
        self.len += 1;
    }

    pub(in crate::state) fn pop_back(&mut self) -> Option<T> {
        let element = self.pages.back_mut()?.pop_back();
        self.pages.pop_back_if(|page| page.is_empty());
        self.len -= 1;
        element
    }

    pub(in crate::state) fn pop_front(&mut self) -> Option<T> {
        let element = self.pages.front_mut()?.pop_front();
        self.pages.pop_front_if(|page| page.is_empty());
        self.len -= 1;
        element
    }

    fn locate(&self, index: usize) -> Option<(usize, usize)> {
        let behind_first = index.checked_sub(self.pages.front()?.len());
        Some(behind_first.map_or((0, index), |index| (1 + index / PAGE_LEN, index % PAGE_LEN)))
    }
}

#[cfg(test)]
mod tests {
    use quorate_data::random::Random;

    use super::*;

    #[test]
    fn it_behaves_like_a_deque() {
        let (mut queue, mut model, mut random) = (PagedQueue::new(), VecDeque::new(), Random::new(1));
        for n in 0..20_000 {
            match random.below(if n % 6000 < 2000 { 8 } else { 3 }) {
                0 => assert_eq!(queue.pop_front(), model.pop_front()),
                1 => assert_eq!(queue.pop_back(), model.pop_back()),
                _ => {
                    queue.push_back(n);
                    model.push_back(n);
                }
            }
            let at = random.below(model.len() as u64 + 2) as usize;
            assert_eq!((queue.len(), queue.get(at)), (model.len(), model.get(at)));
            assert_eq!(queue.first_not(|n| model.get(at).is_none_or(|limit| n < limit)), model.get(at));
        }
    }
}
