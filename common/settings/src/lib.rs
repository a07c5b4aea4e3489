//! Declares each setting of a process once: its field, help, default and range.
//!
//! This is not part of the `server` crate, because cores declare settings too.

pub mod ranges;

use self::ranges::SettingRange;

/// Declares a configuration struct with public fields, its `Default` and its serde form.
///
/// ```text
/// settings! {
///     /// Region split settings.
///     pub struct SplitConfig in split {
///         /// maximum number of concurrent splits
///         concurrent: usize = 4, in 1..=UNLIMITED;
///     }
/// }
/// ```
///
/// A field's doc comment is its help, which users see. The range is optional. `in split` makes the
/// struct a [`Section`] with that key. Without it, the struct is a process's whole configuration:
/// its fields without a default are sections, and the module gets the constants `HELP` and `RANGES`
/// for all settings, in order of declaration.
#[macro_export]
macro_rules! settings {
    ($(#[$meta:meta])* pub struct $name:ident in $section:ident {
        $($(#[doc = $help:literal])+ $field:ident: $type:ty = $default:expr $(, in $range:expr)?;)+
    }) => {
        $crate::settings!(@struct $(#[$meta])* $name { $($($help)+ $field: $type = $default;)+ });

        impl<C: $crate::Contains<Self>> $crate::Section<C> for $name {
            const HELP: &'static [(&'static str, &'static str)] = &[$((
                concat!(stringify!($section), ".", stringify!($field)),
                concat!($($help),+).trim_ascii(),
            )),+];
            const RANGES: &'static [$crate::ranges::SettingRange<C>] = &[$($(
                $crate::ranges::SettingRange::new(
                    concat!(stringify!($section), ".", stringify!($field)),
                    $range,
                    |config: &C| config.section().$field as u64,
                ),
            )?)+];
        }
    };
    ($(#[$meta:meta])* pub struct $name:ident {$(
        $(#[doc = $help:literal])+ $field:ident: $type:ty $(= $default:expr $(, in $range:expr)?)?;
    )+}) => {
        $crate::settings!(@struct $(#[$meta])* $name {$(
            $($help)+ $field: $type = $crate::settings!(@default $($default)?);
        )+});
        $($crate::settings!(@contains $name.$field: $type $(= $default)?);)+

        /// The description of each setting, with its unit.
        pub const HELP: &[(&str, &str)] = $crate::settings!(@concat (&str, &str), $(
            $crate::settings!(@help $name, $($help)+ $field: $type $(= $default)?)
        ),+);

        /// The valid range of each setting that has one, in the order of [`HELP`].
        pub const RANGES: &[$crate::ranges::SettingRange<$name>] =
            $crate::settings!(@concat $crate::ranges::SettingRange<$name>, $(
                $crate::settings!(@ranges $name.$field: $type $(= [$($range)?])?)
            ),+);
    };

    (@struct $(#[$meta:meta])* $name:ident {
        $($($help:literal)+ $field:ident: $type:ty = $default:expr;)+
    }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, PartialEq, ::serde::Serialize, ::serde::Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct $name {
            $($(#[doc = $help])+ pub $field: $type,)+
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $default),+ }
            }
        }
    };
    (@concat $item:ty, $($part:expr),+) => {{
        const PARTS: &[&[$item]] = &[$($part),+];
        &$crate::concat::<_, { $crate::total_len(PARTS) }>(PARTS)
    }};

    // The remaining rules come in pairs: for a setting, and for a section.
    (@default $default:expr) => { $default };
    (@default) => { Default::default() };
    (@ranges $name:ident.$field:ident: $type:ty = [$($range:expr)?]) => {
        &[$($crate::ranges::SettingRange::new(
            stringify!($field),
            $range,
            |config: &$name| config.$field as u64,
        ))?]
    };
    (@ranges $name:ident.$field:ident: $type:ty) => {
        <$type as $crate::Section<$name>>::RANGES
    };
    (@help $name:ident, $($help:literal)+ $field:ident: $type:ty = $default:expr) => {
        &[(stringify!($field), concat!($($help),+).trim_ascii())]
    };
    (@help $name:ident, $($help:literal)+ $field:ident: $type:ty) => {
        <$type as $crate::Section<$name>>::HELP
    };
    (@contains $name:ident.$field:ident: $type:ty = $default:expr) => {};
    (@contains $name:ident.$field:ident: $type:ty) => {
        impl $crate::Contains<$type> for $name {
            fn section(&self) -> &$type {
                &self.$field
            }
        }
    };
}

/// A group of settings in the configuration `C`, such as `raft`.
pub trait Section<C: 'static> {
    /// The key and description of each setting.
    const HELP: &'static [(&'static str, &'static str)];
    /// The ranges of the numeric settings.
    const RANGES: &'static [SettingRange<C>];
}

/// A configuration that has the section `S`.
pub trait Contains<S>: 'static {
    /// Returns the section.
    fn section(&self) -> &S;
}

/// Returns the number of items in all `parts`.
pub const fn total_len<T>(parts: &[&[T]]) -> usize {
    match parts {
        [] => 0,
        [first, rest @ ..] => first.len() + total_len(rest),
    }
}

/// Concatenates `parts` at compile time. `N` is their [`total_len`], and must not be 0.
pub const fn concat<T: Copy, const N: usize>(parts: &[&[T]]) -> [T; N] {
    let (mut all, mut index) = ([nth(parts, 0); N], 1);
    while index < N {
        all[index] = nth(parts, index);
        index += 1;
    }
    all
}

const fn nth<T: Copy>(parts: &[&[T]], index: usize) -> T {
    match index.checked_sub(parts[0].len()) {
        None => parts[0][index],
        Some(index) => nth(parts.split_at(1).1, index),
    }
}
