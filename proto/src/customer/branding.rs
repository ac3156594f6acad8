//! The operator's logo, headline and help link.

/// Largest logo. Every node keeps it in memory, and every visitor downloads it.
pub const LOGO_BYTES_MAX: usize = 64 * 1024;

named! {
    /// How the storefront looks. An empty text is unset.
    #[derive(Default)]
    #[non_exhaustive]
    pub struct Branding {
        /// The public page's headline.
        pub headline: String,
        /// The address of the operator's help pages.
        pub help_url: String,
        /// The image file, in Base64.
        pub logo: String,
    }

    /// Changes to the branding. Omitted settings keep their values, and an empty text removes one.
    #[derive(Default)]
    #[serde(default, deny_unknown_fields)]
    #[non_exhaustive]
    pub struct BrandingChange {
        /// The public page's headline, of at most 120 characters.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub headline: Option<String>,
        /// The `https://` address of the operator's help pages.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub help_url: Option<String>,
        /// A PNG, JPEG, WebP or SVG file of at most 64 KiB, in Base64.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub logo: Option<String>,
    }
}
