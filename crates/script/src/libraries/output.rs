//! The result string of a library function while it is built. A small input can describe a string of any
//! length.

/// A buffer that stops growing at the interpreter's memory limit, and only counts further bytes. A string of
/// that length does not fit the interpreter, so the call fails as it would with the whole string.
pub(super) struct Output {
    kept: Vec<u8>,
    kept_max: usize,
    len: usize,
}

impl Output {
    /// An empty buffer for an interpreter with a limit of `memory` bytes.
    pub(super) fn new(memory: usize) -> Self {
        Self { kept: Vec::new(), kept_max: memory, len: 0 }
    }

    pub(super) fn push(&mut self, byte: u8) {
        self.extend([byte]);
    }

    pub(super) fn extend(&mut self, bytes: impl AsRef<[u8]>) {
        let bytes = bytes.as_ref();
        self.kept.extend_from_slice(&bytes[..bytes.len().min(self.kept_max - self.kept.len())]);
        self.len = self.len.saturating_add(bytes.len());
    }

    /// The length of the whole string.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn to_lua(&self, lua: &mlua::Lua) -> mlua::Result<mlua::String> {
        lua.create_string(&self.kept)
    }
}
