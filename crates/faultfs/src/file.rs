//! The contents of a file: as reads see them, and as they are durable.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Seek, SeekFrom, Write};
use std::sync::Arc;

use bytes::Bytes;
use fastrand::Rng;

use crate::Survival;

const PAGE: usize = 4096;
/// A disk writes a sector of this size atomically.
pub const SECTOR: usize = 512;

/// A file: its visible contents, its durable contents, and the unsynced changes between them.
#[derive(Debug, Default)]
pub struct File {
    seen: Image,
    durable: Image,
    unsynced: Vec<Change>,
    changes: u64,
}

#[derive(Debug)]
enum Change {
    Write { offset: u64, bytes: Bytes },
    SetLen(u64),
}

impl File {
    /// A file with these contents, all durable.
    pub fn durable(image: &Image) -> Self {
        Self { seen: image.clone(), durable: image.clone(), ..Self::default() }
    }

    /// A copy of the visible contents.
    pub fn image(&self) -> Image {
        self.seen.clone()
    }

    /// The number of changes so far. An fsync that starts now makes these durable.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The visible length in bytes.
    #[allow(clippy::len_without_is_empty, reason = "no caller asks")]
    pub fn len(&self) -> u64 {
        self.seen.len
    }

    /// Up to `len` bytes, fewer at the end.
    pub fn read(&self, offset: u64, len: usize) -> Vec<u8> {
        self.seen.read(offset, len)
    }

    /// Writes bytes, which are not durable yet.
    pub fn write(&mut self, offset: u64, bytes: Bytes) {
        self.change(Change::Write { offset, bytes });
    }

    /// Truncates the file, or extends it with zeros.
    pub fn set_len(&mut self, len: u64) {
        self.change(Change::SetLen(len));
    }

    /// Completes an fsync that started after this number of [changes](Self::changes).
    pub fn sync_up_to(&mut self, changes: u64) {
        let later = usize::try_from(self.changes.saturating_sub(changes)).unwrap_or(usize::MAX);
        if later == 0 {
            return self.sync();
        }
        let count = self.unsynced.len().saturating_sub(later);
        for change in self.unsynced.drain(..count) {
            self.durable.change(&change);
        }
    }

    /// Makes all changes durable.
    pub fn sync(&mut self) {
        let mut touched = BTreeSet::new();
        for change in self.unsynced.drain(..) {
            match change {
                Change::Write { offset, bytes } => touched.extend(pages(offset, bytes.len())),
                Change::SetLen(len) => {
                    touched.insert(len / PAGE as u64);
                    self.durable.set_len(len);
                }
            }
        }
        self.durable.len = self.seen.len;
        for page in touched {
            match self.seen.pages.get(&page) {
                Some(shared) => self.durable.pages.insert(page, Arc::clone(shared)),
                None => self.durable.pages.remove(&page),
            };
        }
    }

    /// Keeps the durable contents and the changes that survive.
    pub fn lose_power(&mut self, survival: Survival, rng: &mut Rng) {
        self.lose_unsynced(survival, rng);
        self.seen = self.durable.clone();
    }

    /// A failed fsync: some changes become durable. The others stay visible, and no later fsync makes them
    /// durable.
    pub fn fail_sync(&mut self, rng: &mut Rng) {
        self.lose_unsynced(Survival::Some, rng);
    }

    fn lose_unsynced(&mut self, survival: Survival, rng: &mut Rng) {
        for change in self.unsynced.drain(..) {
            match survival {
                Survival::None => {}
                Survival::All => self.durable.change(&change),
                Survival::Some => match rng.u8(..3) {
                    0 => {}
                    1 => self.durable.change(&change),
                    _ => self.durable.change_torn(&change, rng),
                },
            }
        }
    }

    /// Flips a bit, in the visible and in the durable contents.
    pub fn flip_bit(&mut self, offset: u64, bit: u8) {
        for image in [&mut self.seen, &mut self.durable] {
            if offset < image.len {
                let (page, within) = place(offset);
                image.page_mut(page)[within] ^= 1 << (bit % 8);
            }
        }
    }

    /// The offset of a nonzero byte, chosen by `draw`. Preallocated space has none.
    pub fn offset_of_content(&self, draw: u64) -> Option<u64> {
        let (&page, bytes) =
            self.seen.pages.iter().nth(usize::try_from(draw % self.seen.pages.len().max(1) as u64).ok()?)?;
        let within: Vec<usize> = (0..PAGE).filter(|at| bytes[*at] != 0).collect();
        let at = within.get(usize::try_from(draw / 7 % within.len().max(1) as u64).ok()?)?;
        Some(page * PAGE as u64 + *at as u64).filter(|place| *place < self.seen.len)
    }

    /// Writes the visible contents to a real file, with holes where nothing was written.
    #[allow(clippy::disallowed_types, reason = "quorate torture keeps the files of a failed run")]
    pub fn export(&self, file: &mut std::fs::File) -> io::Result<()> {
        for (page, bytes) in &self.seen.pages {
            let begin = page * PAGE as u64;
            let here = usize::try_from(self.seen.len.saturating_sub(begin)).unwrap_or(PAGE).min(PAGE);
            file.seek(SeekFrom::Start(begin))?;
            file.write_all(&bytes[..here])?;
        }
        file.set_len(self.seen.len)
    }

    fn change(&mut self, change: Change) {
        self.seen.change(&change);
        self.unsynced.push(change);
        self.changes += 1;
    }
}

/// File contents as copy-on-write pages. A missing page reads as zeros.
#[derive(Debug, Clone, Default)]
pub struct Image {
    len: u64,
    pages: BTreeMap<u64, Arc<[u8; PAGE]>>,
}

impl Image {
    fn change(&mut self, change: &Change) {
        match change {
            Change::Write { offset, bytes } => self.write(*offset, bytes),
            Change::SetLen(len) => self.set_len(*len),
        }
    }

    /// Like [`Image::change`], but only some sectors of a write reach the disk.
    fn change_torn(&mut self, change: &Change, rng: &mut Rng) {
        let Change::Write { offset, bytes } = change else { return self.change(change) };
        let mut at = 0;
        while at < bytes.len() {
            let within = usize::try_from((offset + at as u64) % SECTOR as u64).expect("less than a sector");
            let end = bytes.len().min(at + SECTOR - within);
            if rng.bool() {
                self.write(offset + at as u64, &bytes[at..end]);
            }
            at = end;
        }
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) {
        let (mut at, mut rest) = (offset, bytes);
        while !rest.is_empty() {
            let (page, within) = place(at);
            let (now, later) = rest.split_at(rest.len().min(PAGE - within));
            self.page_mut(page)[within..within + now.len()].copy_from_slice(now);
            at += now.len() as u64;
            rest = later;
        }
        // An empty write does not extend the file.
        if !bytes.is_empty() {
            self.len = self.len.max(at);
        }
    }

    fn set_len(&mut self, len: u64) {
        if len < self.len {
            let (page, within) = place(len);
            drop(self.pages.split_off(&(page + u64::from(within > 0))));
            if within > 0 && self.pages.contains_key(&page) {
                self.page_mut(page)[within..].fill(0);
            }
        }
        self.len = len;
    }

    fn read(&self, offset: u64, len: usize) -> Vec<u8> {
        let available = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut bytes = vec![0; len.min(available)];
        let (mut at, mut rest) = (offset, bytes.as_mut_slice());
        while !rest.is_empty() {
            let (page, within) = place(at);
            let here = rest.len().min(PAGE - within);
            let (now, later) = rest.split_at_mut(here);
            if let Some(page) = self.pages.get(&page) {
                now.copy_from_slice(&page[within..within + now.len()]);
            }
            at += now.len() as u64;
            rest = later;
        }
        bytes
    }

    fn page_mut(&mut self, page: u64) -> &mut [u8; PAGE] {
        Arc::make_mut(self.pages.entry(page).or_insert_with(|| Arc::new([0; PAGE])))
    }
}

fn place(offset: u64) -> (u64, usize) {
    (offset / PAGE as u64, usize::try_from(offset % PAGE as u64).expect("less than a page"))
}

fn pages(offset: u64, len: usize) -> impl Iterator<Item = u64> {
    let end = if len == 0 { 0 } else { (offset + len as u64 - 1) / PAGE as u64 + 1 };
    offset / PAGE as u64..end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synced_data_survives_a_power_loss() {
        let (mut whole, mut gone, mut torn) = (false, false, false);
        for seed in 0..60 {
            let mut file = File::default();
            file.set_len(20_000);
            file.write(5_000, vec![1; 3_000].into());
            file.sync();
            file.write(5_500, vec![2; 2_000].into());
            assert_eq!(file.read(5_499, 2), [1, 2], "a write is seen at once");
            let survival = [Survival::None, Survival::All, Survival::Some][seed % 3];
            file.lose_power(survival, &mut Rng::with_seed(seed as u64));
            assert_eq!(file.len(), 20_000);
            assert_eq!(file.read(5_000, 500), [1; 500]);
            assert_eq!(file.read(7_500, 500), [1; 500]);
            let part = file.read(5_500, 2_000);
            match survival {
                Survival::None => assert_eq!(part, [1; 2_000]),
                Survival::All => assert_eq!(part, [2; 2_000]),
                Survival::Some => {
                    let new = part.iter().filter(|byte| **byte == 2).count();
                    (whole, gone, torn) =
                        (whole || new == 2_000, gone || new == 0, torn || (1..2_000).contains(&new));
                    // A sector is old or new as a whole.
                    for at in 5_500_usize..7_500 {
                        let sector = (at / SECTOR * SECTOR).max(5_500);
                        assert_eq!(part[at - 5_500], part[sector - 5_500], "half a sector");
                    }
                }
            }
        }
        assert!(whole && gone && torn, "{whole} {gone} {torn}");
    }

    #[test]
    fn a_truncation_is_durable_after_fsync() {
        let mut file = File::default();
        file.write(0, vec![7; 9_000].into());
        file.sync();
        file.set_len(100);
        file.set_len(9_000);
        assert_eq!(file.read(99, 2), [7, 0]);
        file.lose_power(Survival::None, &mut Rng::with_seed(1));
        assert_eq!(file.read(8_999, 10), [7]);
        file.set_len(100);
        file.sync();
        file.lose_power(Survival::Some, &mut Rng::with_seed(1));
        assert_eq!((file.len(), file.read(0, 1_000)), (100, vec![7; 100]));
    }

    #[test]
    fn a_bit_flips_in_written_data() {
        let mut file = File::default();
        file.set_len(1 << 26);
        assert_eq!(file.offset_of_content(5), None);
        file.write(70_000, "content".into());
        for draw in [0, 1, 99, u64::MAX] {
            let place = file.offset_of_content(draw).unwrap();
            assert!((70_000..70_007).contains(&place), "{place}");
        }
        file.sync();
        file.flip_bit(70_000, 0);
        file.lose_power(Survival::None, &mut Rng::with_seed(1));
        assert_eq!(file.read(70_000, 7), b"bontent");
    }

    #[test]
    fn an_image_is_what_a_vector_is() {
        let mut rng = Rng::with_seed(1);
        let (mut image, mut model) = (Image::default(), Vec::new());
        for _ in 0..2_000 {
            let at = rng.usize(..5 * PAGE);
            match rng.u8(..4) {
                0 => {
                    image.set_len(at as u64);
                    model.resize(at, 0);
                }
                1 => {
                    let len = rng.usize(..2 * PAGE);
                    let end = model.len().min(at + len);
                    assert_eq!(image.read(at as u64, len), model.get(at..end).unwrap_or_default());
                }
                _ => {
                    let bytes: Vec<u8> = (0..rng.usize(1..2 * PAGE)).map(|_| rng.u8(..)).collect();
                    image.write(at as u64, &bytes);
                    model.resize(model.len().max(at + bytes.len()), 0);
                    model[at..at + bytes.len()].copy_from_slice(&bytes);
                }
            }
            assert_eq!(image.len, model.len() as u64);
        }
    }
}
