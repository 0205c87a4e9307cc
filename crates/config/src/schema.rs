//! The macros that turn the declarations in `sections` into types, setters and descriptions.

use crate::setting::Setting;

/// The description of a key, used by the reference, `explain` and error messages.
#[derive(Clone, Debug)]
pub struct Key {
    /// Section, e.g. `listen`.
    pub section: &'static str,
    /// Name within the section, e.g. `grpc`.
    pub name: &'static str,
    /// The value's type.
    pub kind: &'static str,
    /// The default value in TOML syntax.
    pub default: String,
    /// Smallest and largest value allowed, as text.
    pub range: Option<(String, String)>,
    /// The key's description.
    pub documentation: String,
}

impl Key {
    /// Returns the key's full name, `section.name`.
    pub fn path(&self) -> String {
        format!("{}.{}", self.section, self.name)
    }

    /// The environment variable that sets this key.
    pub fn environment(&self) -> String {
        format!(
            "TIMBERLINE_{}__{}",
            self.section.to_uppercase(),
            self.name.to_uppercase()
        )
    }
}

/// Why a value was rejected.
#[derive(Debug)]
pub(crate) enum SetError {
    UnknownKey,
    Value(String),
}

pub(crate) fn check_range<T: Setting + PartialOrd>(
    value: &T,
    low: &T,
    high: &T,
) -> Result<(), String> {
    if value < low || value > high {
        return Err(format!(
            "{} is out of range; the allowed range is {} to {}",
            value.to_toml(),
            low.to_toml(),
            high.to_toml()
        ));
    }
    Ok(())
}

/// Declares a section. A key is `NAME: TYPE = DEFAULT;` or `NAME: TYPE = DEFAULT, LOWEST => HIGHEST;`.
macro_rules! section {
    (
        $(#[doc = $section_doc:literal])+
        $section:ident {
            $( $(#[doc = $doc:literal])+ $key:ident : $ty:ty = $default:expr $(, $low:expr => $high:expr)? ; )*
        }
    ) => {
        $(#[doc = $section_doc])+
        #[derive(Clone, Debug, PartialEq)]
        pub struct $section { $( $(#[doc = $doc])+ pub $key: $ty, )* }

        const _: () = {
            use $crate::schema::{Key, SetError};
            use $crate::setting::Setting;

            impl Default for $section {
                fn default() -> Self { $section { $( $key: $default, )* } }
            }

            impl $section {
                pub(crate) fn description() -> String {
                    [$($section_doc),+].map(str::trim).join(" ")
                }

                pub(crate) fn set(&mut self, key: &str, value: &toml::Value) -> Result<(), SetError> {
                    match key {
                        $( stringify!($key) => {
                            let value = <$ty as Setting>::from_toml(value).map_err(SetError::Value)?;
                            $( $crate::schema::check_range::<$ty>(&value, &$low, &$high).map_err(SetError::Value)?; )?
                            self.$key = value;
                            Ok(())
                        } )*
                        _ => Err(SetError::UnknownKey),
                    }
                }

                pub(crate) fn values(&self, section: &str) -> Vec<(String, String)> {
                    vec![ $( (format!("{section}.{}", stringify!($key)), Setting::to_toml(&self.$key)), )* ]
                }

                pub(crate) fn keys(section: &'static str) -> Vec<Key> {
                    let defaults = $section::default();
                    vec![ $( Key {
                        section,
                        name: stringify!($key),
                        kind: <$ty as Setting>::TYPE,
                        default: Setting::to_toml(&defaults.$key),
                        range: None $( .or(Some(($low.to_toml(), $high.to_toml()))) )?,
                        documentation: [$($doc),+].map(str::trim).join(" "),
                    }, )* ]
                }
            }
        };
    };
}
pub(crate) use section;

/// Declares the whole configuration, with its sections in the order of the reference.
macro_rules! broker_config {
    ($( $name:ident : $section:ident, )*) => {
        /// The complete broker configuration, built by [`crate::load`]. `Default` equals an empty
        /// configuration.
        #[derive(Clone, Debug, Default, PartialEq)]
        pub struct BrokerConfig { $( pub $name: $section, )* }

        impl BrokerConfig {
            /// Every key as `section.name` with its value in TOML syntax, in the order of [`keys`].
            pub fn values(&self) -> Vec<(String, String)> {
                [ $( self.$name.values(stringify!($name)), )* ].concat()
            }

            pub(crate) fn set(&mut self, section: &str, key: &str, value: &toml::Value) -> Result<(), $crate::schema::SetError> {
                match section {
                    $( stringify!($name) => self.$name.set(key, value), )*
                    _ => Err($crate::schema::SetError::UnknownKey),
                }
            }
        }

        /// Every section with its description.
        pub(crate) fn sections() -> Vec<(&'static str, String)> {
            vec![ $( (stringify!($name), $section::description()), )* ]
        }

        /// Every key, in the order of the reference.
        pub fn keys() -> Vec<$crate::schema::Key> {
            [ $( $section::keys(stringify!($name)), )* ].concat()
        }
    };
}
pub(crate) use broker_config;
