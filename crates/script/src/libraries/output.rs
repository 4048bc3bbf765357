//! The result string of a library function while it is built. A small input can describe a string of any
//! length.

use crate::budget::SharedState;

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

    /// Lets `write` append to the buffer. If that fails, the script pays for the bytes until then, because it
    /// can catch the error and try again.
    pub(super) fn fill(
        &mut self,
        shared: &SharedState,
        write: impl FnOnce(&mut Self) -> mlua::Result<()>,
    ) -> mlua::Result<()> {
        let written = write(self);
        if written.is_err() {
            // The number of kept bytes differs between the kinds of interpreter.
            shared.charge_actual(self.len as u64 / 8)?;
        }
        written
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

#[cfg(test)]
mod tests {
    use quorate_data::level::behaviour;

    use super::*;

    #[test]
    fn a_failed_call_costs_the_same_under_any_memory_limit() {
        let steps_under = |memory| {
            let shared = SharedState::new(false, behaviour(9));
            shared.begin(0, 1_000_000);
            let failed = Output::new(memory).fill(&shared, |out| {
                out.extend([0; 8000]);
                Err(mlua::Error::runtime("it fails late"))
            });
            assert!(failed.is_err());
            shared.spent()
        };
        assert_eq!([100, 100_000].map(steps_under), [1000, 1000]);
    }
}
