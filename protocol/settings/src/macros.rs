//! Macros that derive a Rust type and its [`crate::Schema`] from one declaration, and their helpers.

use std::fmt;

use serde::Serialize;
use serde_json::Value;

use crate::form::{Field, Form};
use crate::schema::{Property, Schema};

/// Declares a struct for a setting's value, with `Default`, serde in camel case, and the constant `SCHEMA`.
///
/// Each field is written `pub name: Type = default => schema,`, where `= default` is optional. Its doc comment is the description
/// that users read. The calling crate must depend on `serde`. `Debug` omits the fields that the schema marks as secret.
#[macro_export]
macro_rules! setting_struct {
    (
        $(#[$meta:meta])*
        $vis:vis struct $name:ident {
            $(
                $(#[doc = $doc:literal])+
                $(#[serde $serde:tt])?
                pub $field:ident: $type:ty $(= $default:expr)? => $schema:expr,
            )+
        }
    ) => {
        $(#[$meta])*
        #[derive(Clone, PartialEq, Eq, ::serde::Serialize, ::serde::Deserialize)]
        #[serde(rename_all = "camelCase", default)]
        $vis struct $name {
            $( $(#[doc = $doc])+ $(#[serde $serde])? pub $field: $type, )+
        }

        impl ::std::fmt::Debug for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                $crate::macros::debug(f, stringify!($name), &$name::SCHEMA, self)
            }
        }

        impl Default for $name {
            fn default() -> $name {
                $name { $( $field: $crate::setting_struct!(@default $($default)?), )+ }
            }
        }

        impl $name {
            /// The schema of this type's JSON form.
            $vis const SCHEMA: $crate::Schema =
                $crate::object![$( $crate::Property::new($crate::json_name!($field), concat!($($doc),+), $schema) ),+]
                    .with_defaults($crate::macros::default_json::<$name>);
        }
    };
    (@default) => { Default::default() };
    (@default $default:expr) => { $default };
}

/// Declares an enum for a field of a setting, with serde in camel case and the constant `SCHEMA`. The first variant is the default.
#[macro_export]
macro_rules! setting_enum {
    (
        $(#[$meta:meta])*
        $vis:vis enum $name:ident {
            $( $(#[doc = $doc:literal])+ $variant:ident, )+
        }
    ) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, ::serde::Serialize, ::serde::Deserialize)]
        #[serde(rename_all = "camelCase")]
        $vis enum $name {
            $( $(#[doc = $doc])+ $variant, )+
        }

        impl Default for $name {
            fn default() -> $name {
                [$($name::$variant),+][0]
            }
        }

        impl $name {
            /// The schema of this type's JSON form.
            $vis const SCHEMA: $crate::Schema =
                $crate::one_of![$( $crate::json_name!($variant) => concat!($($doc),+) ),+];
        }
    };
}

/// The schema of an object with these [`Property`] values, for a Rust type that is declared elsewhere.
#[macro_export]
macro_rules! object {
    ($($property:expr),+ $(,)?) => {{
        const PROPERTIES: &[$crate::Property] = &[$($property),+];
        const FIELDS: &[$crate::Field] = &$crate::macros::fields::<{ PROPERTIES.len() }>(PROPERTIES);
        $crate::Schema::object(PROPERTIES, FIELDS)
    }};
}

/// The schema of a string with these allowed values. Each is written `"value"` or `"value" => "Description."`.
#[macro_export]
macro_rules! one_of {
    (@description) => { "" };
    (@description $description:expr) => { $description.trim_ascii() };
    ($($value:expr $(=> $description:expr)?),+ $(,)?) => {{
        const CHOICES: &[$crate::Choice] =
            &[$( $crate::Choice { value: $value, description: $crate::one_of!(@description $($description)?) } ),+];
        $crate::Schema::choice(CHOICES, |text| $crate::checks::one_of(text, CHOICES))
    }};
}

/// The JSON name of a field or variant.
#[doc(hidden)]
#[macro_export]
macro_rules! json_name {
    ($name:ident) => {{
        const NAME: &$crate::macros::CamelCase = &$crate::macros::CamelCase::of(stringify!($name));
        NAME.as_str()
    }};
}

/// Writes a value for `Debug`, without the secrets that its schema marks.
pub fn debug(f: &mut fmt::Formatter<'_>, name: &str, schema: &Schema, value: &impl Serialize) -> fmt::Result {
    let mut json = serde_json::to_value(value).unwrap_or_default();
    schema.remove_secrets(&mut json);
    write!(f, "{name} {json}")
}

/// An identifier as serde's `rename_all = "camelCase"` spells it, computed at compile time.
#[derive(Debug)]
pub struct CamelCase {
    bytes: [u8; 64],
    len: usize,
}

impl CamelCase {
    pub const fn of(identifier: &str) -> CamelCase {
        let mut rest = identifier.as_bytes();
        if let [b'r', b'#', raw @ ..] = rest {
            rest = raw;
        }
        let mut name = CamelCase { bytes: [0; 64], len: 0 };
        let mut starts_word = false;
        while let [byte, tail @ ..] = rest {
            if *byte != b'_' {
                name.bytes[name.len] = if starts_word { byte.to_ascii_uppercase() } else { *byte };
                name.len += 1;
            }
            starts_word = *byte == b'_';
            rest = tail;
        }
        name.bytes[0] = name.bytes[0].to_ascii_lowercase();
        name
    }

    pub const fn as_str(&self) -> &str {
        match std::str::from_utf8(self.bytes.split_at(self.len).0) {
            Ok(name) => name,
            Err(_) => panic!("invariant: only ASCII characters were changed"),
        }
    }
}

pub const fn fields<const N: usize>(properties: &[Property]) -> [Field; N] {
    let mut fields = [Field { name: "", also: "", is_needed: false, purpose: "", form: Form::Json }; N];
    let mut index = 0;
    while index < N {
        fields[index] = properties[index].field;
        index += 1;
    }
    fields
}

pub fn default_json<T: Default + Serialize>() -> Value {
    serde_json::to_value(T::default()).unwrap_or_default()
}
