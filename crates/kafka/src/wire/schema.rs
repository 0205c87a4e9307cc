//! Macros that generate decoding, encoding and defaults from a list of fields and their versions.

/// Whether a field is encoded inline in this version. Tagged fields never are.
macro_rules! is_there {
    ($version:expr;) => {
        true
    };
    ($version:expr; $from:literal) => {
        $version >= $from
    };
    ($version:expr; $from:literal to $to:literal) => {
        ($from..=$to).contains(&$version)
    };
    ($version:expr; tag $tag:literal from $from:literal) => {
        false
    };
}

macro_rules! read_tag {
    ($number:expr, $field:expr, $input:expr; tag $tag:literal from $from:literal) => {
        if $number == $tag && $input.version() >= $from {
            $field = $crate::wire::Wire::read($input)?;
        }
    };
    ($($other:tt)*) => {};
}

macro_rules! write_tag {
    ($tags:expr, $field:expr, $default:expr, $output:expr; tag $tag:literal from $from:literal) => {
        if $output.version() >= $from && $field != $default {
            let mut part = $output.part();
            $crate::wire::Wire::write(&$field, &mut part);
            $tags.push(($tag, part));
        }
    };
    ($($other:tt)*) => {};
}

macro_rules! default {
    () => {
        Default::default()
    };
    ($default:expr) => {
        $default
    };
}

macro_rules! structures {
    ($($name:ident {
        $($field:ident : $type:ty [$($versions:tt)*] $(= $default:expr)?;)*
    })*) => {$(
        #[derive(Clone, Debug, PartialEq)]
        pub struct $name {
            $(pub $field: $type,)*
        }

        impl Default for $name {
            fn default() -> Self {
                $name { $($field: default!($($default)?),)* }
            }
        }

        impl $crate::wire::Wire for $name {
            fn read(input: &mut $crate::wire::Input) -> Result<Self, $crate::wire::Error> {
                let mut this = Self::default();
                $(if is_there!(input.version(); $($versions)*) {
                    this.$field = $crate::wire::Wire::read(input)?;
                })*
                #[allow(unused_variables, reason = "most structures have no tagged fields")]
                input.tags(|number, field| {
                    $(read_tag!(number, this.$field, field; $($versions)*);)*
                    Ok(())
                })?;
                Ok(this)
            }

            fn write(&self, output: &mut $crate::wire::Output) {
                $(if is_there!(output.version(); $($versions)*) {
                    $crate::wire::Wire::write(&self.$field, output);
                })*
                if output.is_flexible() {
                    #[allow(unused_mut, reason = "most structures have no tagged fields")]
                    let mut tags: Vec<(u32, $crate::wire::Output)> = Vec::new();
                    #[allow(unused_variables, reason = "most structures have no tagged fields")]
                    let default = Self::default();
                    $(write_tag!(tags, self.$field, default.$field, output; $($versions)*);)*
                    output.tags(tags);
                }
            }
        }

        impl $crate::wire::Nullable for $name {
            fn read_option(
                input: &mut $crate::wire::Input,
            ) -> Result<Option<Self>, $crate::wire::Error> {
                match <i8 as $crate::wire::Wire>::read(input)? < 0 {
                    true => Ok(None),
                    false => $crate::wire::Wire::read(input).map(Some),
                }
            }

            fn write_option(value: Option<&Self>, output: &mut $crate::wire::Output) {
                $crate::wire::Wire::write(&value.map_or(-1i8, |_| 1), output);
                if let Some(value) = value {
                    $crate::wire::Wire::write(value, output);
                }
            }
        }
    )*};
}

/// Declares an API: its key, name, versions and structures, including `Request` and `Response`.
macro_rules! api {
    (
        $module:ident = $key:literal, $name:literal, $from:literal to $to:literal
            $(, flexible from $flexible:literal)?;
        $($structures:tt)*
    ) => {
        pub mod $module {
            #[allow(unused_imports, reason = "not every API uses every value type")]
            use {crate::wire::Records, bytes::Bytes, uuid::Uuid};

            use crate::wire::schema::{
                default, is_there, read_tag, structures, write_tag,
            };

            pub const API: crate::Api = crate::Api {
                key: $key,
                name: $name,
                versions: ($from, $to),
                flexible_from: [$($flexible,)? i16::MAX][0],
            };

            structures! { $($structures)* }

            impl crate::Request for Request {
                const API: crate::Api = API;
                type Response = Response;
            }
        }
    };
}

pub(crate) use {api, default, is_there, read_tag, structures, write_tag};
