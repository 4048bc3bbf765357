//! What Bloom and cuckoo filters share: a header, layers of bytes, limits, and the formats of `SCANDUMP` and
//! snapshots.
//!
//! A filter grows by adding a layer, which Redis calls a sub-filter. An insertion is planned without changing
//! the filter, and applying the plan cannot fail. In a snapshot, the first field is the header, and each
//! further field is a page.

use std::borrow::Cow;
use std::sync::Arc;

use quorate_memory::{Footprint, Mover, Visitor, relocate_all};

use super::pages::{PAGE_BYTES, Pages};
use crate::collection::{Builder, Collection, Fields};
use crate::error::CommandError;
use crate::value::Value;

/// The limit on the total size of a filter's layers.
pub const FILTER_BYTES_MAX: usize = 512 << 20;
/// The limit on their number.
pub const LAYERS_MAX: usize = 2048;
/// The most bytes in one reply of `SCANDUMP`.
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The work that any command may do. A step is about one access to a layer.
const COMMAND_STEPS: u64 = 1 << 24;
/// The further work that it may do for each item.
const ITEM_STEPS: u64 = 256;

const TOO_LARGE: CommandError = CommandError::fixed("ERR filter exceeds maximum allowed size (512 MiB)");
const NO_MEMORY: CommandError = CommandError::fixed("OOM the filter would be larger than 'maxmemory'");
const TOO_MUCH_WORK: CommandError =
    CommandError::fixed("ERR too many items for this filter in one command: send fewer at a time");

/// The parameters and counters of one kind of filter.
pub trait Header: Footprint + Clone {
    /// The first chunk of `SCANDUMP`.
    fn encode(&self) -> Vec<u8>;

    /// Decodes and validates untrusted bytes. The caller checks the total size.
    fn decode(bytes: &[u8]) -> Option<Self>;

    /// The bytes of each layer, oldest first. There are 1 to [`LAYERS_MAX`] layers, and none is empty.
    fn layer_sizes(&self) -> Vec<usize>;

    /// Makes a value of a filter.
    fn wrap(filter: Filter<Self>) -> Value;

    /// The filter in a value, or WRONGTYPE.
    fn filter(value: &Value) -> Result<&Filter<Self>, CommandError>;

    /// The same, for modification.
    fn filter_mut(value: &mut Value) -> Result<&mut Filter<Self>, CommandError>;
}

/// The memory and the work that one command may use.
#[derive(Debug)]
pub struct Budget {
    filter_bytes: usize,
    /// The size beyond which the request exceeds its memory limit.
    request_bytes: usize,
    steps: u64,
    spent: usize,
}

impl Budget {
    /// For a command with this many items.
    #[must_use]
    pub fn new(items: usize) -> Self {
        let steps = COMMAND_STEPS + items as u64 * ITEM_STEPS;
        Self { filter_bytes: FILTER_BYTES_MAX, request_bytes: usize::MAX, steps, spent: 0 }
    }

    /// Makes growth beyond `filter_bytes` fail with OOM.
    #[must_use]
    pub fn with_memory(self, filter_bytes: usize) -> Self {
        Self { filter_bytes, ..self }
    }

    /// Makes growth beyond `request_bytes` fail with [`CommandError::REQUEST_MEMORY`].
    #[must_use]
    pub fn within_request(self, request_bytes: usize) -> Self {
        Self { request_bytes, ..self }
    }

    /// Fails if no work is left. It is called between items, so one item never fails.
    pub fn check_work(&self) -> Result<(), CommandError> {
        if self.steps == 0 { Err(TOO_MUCH_WORK) } else { Ok(()) }
    }

    /// The steps taken so far, including those of allocations.
    #[must_use]
    pub fn spent(&self) -> usize {
        self.spent
    }

    /// Counts the allocation of layers. The size limit bounds it, so it leaves the steps for items unchanged.
    pub(super) fn count_allocation(&mut self, bytes: usize) {
        self.spent += bytes / 32;
    }

    pub(super) fn spend(&mut self, steps: usize) {
        self.spent += steps;
        self.steps = self.steps.saturating_sub(steps as u64);
    }

    /// Fails if a filter may not have the sum of these sizes.
    pub(super) fn check_size(&self, sizes: &[usize]) -> Result<(), CommandError> {
        match sizes.iter().copied().fold(0, usize::saturating_add) {
            bytes if bytes > FILTER_BYTES_MAX => Err(TOO_LARGE),
            bytes if bytes > self.filter_bytes => Err(NO_MEMORY),
            bytes if bytes > self.request_bytes => Err(CommandError::REQUEST_MEMORY),
            _ => Ok(()),
        }
    }
}

/// A Bloom or cuckoo filter. A clone shares the pages of its layers.
#[derive(Clone, Debug)]
pub struct Filter<H> {
    pub(crate) header: H,
    /// They have the sizes that the header states.
    pub(crate) layers: Vec<Pages>,
}

/// A byte of a filter.
#[derive(Clone, Copy, Debug)]
pub struct Position {
    pub(super) layer: usize,
    pub(super) offset: usize,
}

/// The reason why a chunk does not belong to a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkError {
    /// It is empty, or starts before the first layer.
    Invalid,
    /// It starts after the last layer.
    BeyondFilter,
    /// It ends after the layer in which it starts.
    BeyondLayer,
}

impl<H: Header> Filter<H> {
    /// Allocates the layers of a header. Fails first if they are too large.
    pub fn zeroed(header: H, budget: &mut Budget) -> Result<Self, CommandError> {
        let sizes = header.layer_sizes();
        budget.check_size(&sizes)?;
        budget.count_allocation(sizes.iter().sum());
        Ok(Self { header, layers: sizes.into_iter().map(Pages::zeroed).collect() })
    }

    /// Validates untrusted parts.
    pub(crate) fn from_parts(header: &H, layers: Vec<Pages>) -> Option<Self> {
        let header = H::decode(&header.encode())?;
        layers.iter().map(Pages::len).eq(header.layer_sizes()).then_some(Self { header, layers })
    }

    /// Rebuilds a filter from a snapshot.
    #[must_use]
    pub fn builder() -> Box<dyn Builder> {
        Box::new(FilterBuilder::<H> { filter: None, sizes: Vec::new(), pages: Vec::new() })
    }

    /// The parameters and counters.
    pub fn header(&self) -> &H {
        &self.header
    }

    /// The number of layers.
    pub fn layer_count(&self) -> usize {
        self.layers.len()
    }

    /// The total size of the layers.
    pub fn byte_len(&self) -> usize {
        self.layers.iter().map(Pages::len).sum()
    }

    /// Approximate memory usage. It depends only on the sizes of the layers.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.layers.iter().map(Pages::memory_bytes).sum::<usize>()
    }

    /// The next cursor and the chunk that `SCANDUMP` returns, or `None` at the end. After the header, a
    /// cursor is 1 + an offset.
    pub fn chunk(&self, cursor: usize) -> Option<(usize, Vec<u8>)> {
        let Some(start) = cursor.checked_sub(1) else { return Some((1, self.header.encode())) };
        let Position { layer, offset } = self.position(start)?;
        let bytes = self.layers[layer].copy(offset, CHUNK_BYTES_MAX);
        Some((cursor + bytes.len(), bytes))
    }

    /// The start of a chunk of `len` bytes that was returned with `cursor`.
    pub fn locate_chunk(&self, cursor: usize, len: usize) -> Result<Position, ChunkError> {
        let start = cursor.checked_sub(len + 1).filter(|_| len > 0).ok_or(ChunkError::Invalid)?;
        let start = self.position(start).ok_or(ChunkError::BeyondFilter)?;
        if start.offset + len > self.layers[start.layer].len() {
            Err(ChunkError::BeyondLayer)
        } else {
            Ok(start)
        }
    }

    /// Writes a chunk that [`Self::locate_chunk`] has accepted.
    pub fn load_chunk(&mut self, start: Position, bytes: &[u8]) {
        self.layers[start.layer].write(start.offset, bytes);
    }

    fn position(&self, mut offset: usize) -> Option<Position> {
        for (layer, pages) in self.layers.iter().enumerate() {
            if offset < pages.len() {
                return Some(Position { layer, offset });
            }
            offset -= pages.len();
        }
        None
    }
}

impl<H: Header> Footprint for Filter<H> {
    fn visit<'a>(&'a self, visitor: &mut Visitor<'a>) {
        self.header.visit(visitor);
        self.layers.visit(visitor);
    }

    fn relocate(&mut self, mover: &mut Mover) {
        relocate_all!(mover; &mut self.header, &mut self.layers);
    }
}

impl<H: Header> Collection for Filter<H> {
    fn layout(&self) -> u8 {
        0
    }

    fn field_count(&self) -> usize {
        1 + self.layers.iter().map(Pages::page_count).sum::<usize>()
    }

    fn fields_from(&self, start: usize) -> Fields<'_> {
        let mut skipped = start.saturating_sub(1);
        let pages = self.layers.iter().flat_map(move |layer| {
            let first = skipped.min(layer.page_count());
            skipped -= first;
            (first..layer.page_count()).map(|page| layer.copy(page * PAGE_BYTES, PAGE_BYTES))
        });
        Box::new((start == 0).then(|| self.header.encode()).into_iter().chain(pages).map(Cow::Owned))
    }
}

/// Allocates only the pages that it has received.
struct FilterBuilder<H> {
    /// The header and the complete layers.
    filter: Option<Filter<H>>,
    sizes: Vec<usize>,
    /// The start of the next layer.
    pages: Vec<Arc<[u8]>>,
}

impl<H: Header> Builder for FilterBuilder<H> {
    fn push(&mut self, field: &[u8]) -> bool {
        let Some(filter) = &mut self.filter else {
            let Some(header) = H::decode(field) else { return false };
            self.sizes = header.layer_sizes();
            self.filter = Some(Filter { header, layers: Vec::with_capacity(self.sizes.len()) });
            return Budget::new(0).check_size(&self.sizes).is_ok();
        };
        let Some(size) = self.sizes.get(filter.layers.len()) else { return false };
        let missing = size - self.pages.len() * PAGE_BYTES;
        if field.len() != missing.min(PAGE_BYTES) {
            return false;
        }
        self.pages.push(field.into());
        if field.len() == missing {
            filter.layers.push(Pages::from_pages(std::mem::take(&mut self.pages)));
        }
        true
    }

    fn finish(self: Box<Self>, layout: u8) -> Option<Value> {
        let Self { filter, sizes, .. } = *self;
        filter.filter(|filter| layout == 0 && filter.layers.len() == sizes.len()).map(H::wrap)
    }
}

/// Appends little-endian numbers with these widths in bytes.
pub(super) fn put_numbers<const N: usize>(out: &mut Vec<u8>, widths: [usize; N], numbers: [u64; N]) {
    for (number, width) in numbers.into_iter().zip(widths) {
        out.extend_from_slice(&number.to_le_bytes()[..width]);
    }
}

/// Reads little-endian numbers with these widths in bytes.
pub(super) fn take_numbers<const N: usize>(bytes: &mut &[u8], widths: [usize; N]) -> Option<[u64; N]> {
    let mut numbers = [[0; 8]; N];
    for (number, width) in numbers.iter_mut().zip(widths) {
        number[..width].copy_from_slice(bytes.split_off(..width)?);
    }
    Some(numbers.map(u64::from_le_bytes))
}
