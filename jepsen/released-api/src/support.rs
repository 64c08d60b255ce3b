//! The functions and macros that the generated checks use. None of them ever runs.

use std::marker::PhantomData;

/// A value of any type.
pub(crate) const fn any<T>() -> T {
    unreachable!()
}

/// Requires that a future can be spawned.
pub(crate) fn send<F: Send>(future: F) -> F {
    future
}

/// `of(&value).is::<T>()` requires that the value has exactly the type `T`. An assignment would allow coercions.
pub(crate) fn of<T: ?Sized>(_: &T) -> Of<T> {
    Of(PhantomData)
}

pub(crate) struct Of<T: ?Sized>(PhantomData<*mut T>);

impl<T: ?Sized> Of<T> {
    pub(crate) fn is<U: ?Sized>(self)
    where
        T: Same<U>,
    {
    }
}

pub(crate) trait Same<T: ?Sized> {}

impl<T: ?Sized> Same<T> for T {}

/// Whether `part` occurs in `text`.
pub(crate) const fn contains(mut text: &[u8], part: &[u8]) -> bool {
    while text.len() >= part.len() {
        let mut same = 0;
        while same < part.len() && text[same] == part[same] {
            same += 1;
        }
        if same == part.len() {
            return true;
        }
        text = text.split_at(1).1;
    }
    false
}

/// Requires that a package is in this directory, because `path` dependencies name it.
macro_rules! directory {
    ($package:literal, $directory:literal) => {
        const _: () = assert!(
            crate::support::contains(
                include_bytes!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../", $directory, "/Cargo.toml")),
                concat!("[package]\nname = \"", $package, "\"").as_bytes(),
            ),
            concat!($package, " must stay in ", $directory),
        );
    };
}

/// Requires that a module, or a `<Type>`, has these constants.
macro_rules! constants {
    ($module:ident; $($name:ident: $type:ty),*) => { { $(of(&$module::$name).is::<$type>();)* } };
    (<$owner:ty>; $($name:ident: $type:ty),*) => { { $(of(&<$owner>::$name).is::<$type>();)* } };
}

/// Requires that a struct has these fields.
macro_rules! fields {
    ($value:ident; $($name:tt: $type:ty),*) => { { $(of(&$value.$name).is::<$type>();)* } };
}

/// Requires that an enum has these variants. Only a variant with named fields may have more fields.
macro_rules! variants {
    ($value:ident, $enum:ident; $($name:ident $(($($tuple:tt)*))? $({$($named:tt)*})?),*) => {
        { $(variants!(@ $value, $enum::$name $(($($tuple)*))? $({$($named)*})?);)* }
    };
    (@ $value:ident, $enum:ident::$name:ident) => { *$value = $enum::$name };
    (@ $value:ident, $enum:ident::$name:ident($($type:ty),*)) => {
        let make: fn($($type),*) -> _ = $enum::$name;
        *$value = make($(any::<$type>()),*)
    };
    (@ $value:ident, $enum:ident::$name:ident { $($field:ident: $type:ty),* }) => {
        if let $enum::$name { $($field,)* .. } = &*$value {
            $(of($field).is::<$type>();)*
        }
    };
}
