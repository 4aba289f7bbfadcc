//! Boxes a large future without copying it.

use std::pin::Pin;

/// Like `Box::pin(make())`, which builds all of a future on the stack and then copies it. With the heap
/// memory allocated first, the compiler can write just the fields that the future captures.
#[inline]
pub fn boxed<F>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), make()))
}
