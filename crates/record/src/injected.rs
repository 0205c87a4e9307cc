//! The macro that declares injected bugs. It is here because every server crate depends on this one.

/// The path of a bug that is injected into the whole process, such as `timberline_storage::bugs::AckEarly`.
#[doc(hidden)]
pub static INJECTED_EVERYWHERE: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// Declares a crate's `Bug` enum: realistic faults that prove that a simulation detects them.
///
/// Each named set becomes a constant that its test iterates over. Unless the `cfg` condition holds,
/// `Bug::is_injected` is constantly false and the faulty code is compiled out.
#[doc(hidden)]
#[macro_export]
macro_rules! injected_bugs {
    (
        cfg($enabled:meta);
        $($(#[$set_doc:meta])* $set:ident = [$($(#[$doc:meta])* $bug:ident,)+];)+
    ) => {
        /// A realistic bug that tests can inject.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(unreachable_pub)]
        pub enum Bug {
            $($($(#[$doc])* $bug,)+)+
        }

        #[allow(dead_code, unreachable_pub)]
        impl Bug {
            $($(#[$set_doc])* pub const $set: &[Bug] = &[$(Bug::$bug),+];)+

            /// Whether this is the `injected` bug, in a build that allows injection.
            #[inline]
            pub(crate) fn is_injected(self, injected: Option<Bug>) -> bool {
                let name = || match self {
                    $($(Bug::$bug => concat!(module_path!(), "::", stringify!($bug)),)+)+
                };
                cfg!($enabled)
                    && (injected == Some(self)
                        || $crate::INJECTED_EVERYWHERE.get().is_some_and(|path| path == name()))
            }
        }
    };
}
