//! `Debug` for types that hold keys, passwords or tokens, which must not reach logs and panic messages.
//!
//! Only the listed fields are shown, so a field that is added later stays hidden until it is listed.

/// Implements `Debug` with the listed fields or variants, and omits all others.
///
/// ```text
/// debug_without_secrets!(Policy { rights, devices });
/// debug_without_secrets!(enum Reply { Offset(offset), Moved { node }, Token {} });
/// ```
#[macro_export]
macro_rules! debug_without_secrets {
    (enum $name:ident $(<$lifetime:lifetime>)? { $($variant:ident $({ $($field:ident),* $(,)? })? $(($value:ident))?),+ $(,)? }) => {
        impl ::std::fmt::Debug for $name $(<$lifetime>)? {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                #[allow(unreachable_patterns)]
                match self {
                    $(Self::$variant { $($($field,)*)? $(0: $value,)? .. } => {
                        $crate::debug_without_secrets!(@variant f, $variant $({ $($field),* })? $(($value))?)
                    })+
                    _ => f.debug_struct(stringify!($name)).finish_non_exhaustive(),
                }
            }
        }
    };
    (@variant $f:ident, $variant:ident { $($field:ident),* }) => {
        $f.debug_struct(stringify!($variant))$(.field(stringify!($field), $field))*.finish_non_exhaustive()
    };
    (@variant $f:ident, $variant:ident ($value:ident)) => {
        $f.debug_tuple(stringify!($variant)).field($value).finish()
    };
    (@variant $f:ident, $variant:ident) => {
        $f.write_str(stringify!($variant))
    };
    ($name:ident $(<$lifetime:lifetime>)? { $($field:ident),* $(,)? }) => {
        impl ::std::fmt::Debug for $name $(<$lifetime>)? {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.debug_struct(stringify!($name))$(.field(stringify!($field), &self.$field))*.finish_non_exhaustive()
            }
        }
    };
}

#[cfg(test)]
#[allow(dead_code, reason = "the secrets are never read")]
mod tests {
    struct Login<'a> {
        user: &'a str,
        password: &'a str,
    }
    debug_without_secrets!(Login<'_> { user });

    enum Proof {
        Signed { by: u8, key: u8 },
        Name(u8),
        Token(u8),
        Missing,
        Unlisted(u8),
    }
    debug_without_secrets!(enum Proof { Signed { by }, Name(name), Token {}, Missing });

    #[test]
    fn only_listed_fields_are_shown() {
        assert_eq!(format!("{:?}", Login { user: "u", password: "p" }), r#"Login { user: "u", .. }"#);
        let all = [
            Proof::Signed { by: 1, key: 7 },
            Proof::Name(2),
            Proof::Token(7),
            Proof::Missing,
            Proof::Unlisted(7),
        ];
        assert_eq!(
            format!("{all:?}"),
            "[Signed { by: 1, .. }, Name(2), Token { .. }, Missing, Proof { .. }]"
        );
    }
}
