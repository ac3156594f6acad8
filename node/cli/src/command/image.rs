//! `holdfast image`: the catalog that `--image NAME` chooses from.

use clap::{Args, Subcommand};
use holdfast_client::wire::cluster::Applied;
use holdfast_client::wire::job::{ImageList, ImageOrder};
use holdfast_client::wire::workspace::SavedImageList;
use holdfast_client::{Client, segment};
use holdfast_proto::id::Name;
use holdfast_proto::image::{Variant, parse_version};
use holdfast_proto::volume::VolumeKind;
use reqwest::Method;

use super::error::CliError;
use super::terminal::Console;
use super::{render, volume, workspace};

/// Subcommands of `holdfast image`.
#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// List catalog images and their variants, best first, and saved images.
    #[command(alias = "ls")]
    List,
    /// Point a catalog name at one registry image, replacing all its variants (operator).
    Set(VariantArgs),
    /// Add a registry image as a catalog name's first variant; a lease gets the first that fits its GPUs (operator).
    Add(VariantArgs),
    /// Remove an image, or one of its variants (operator).
    #[command(alias = "rm")]
    Remove {
        /// Catalog name.
        name: Name,
        /// Remove only the variant with this registry reference.
        reference: Option<String>,
    },
    /// Save a workspace's files as an image of its tenant, for use with --image.
    Save(workspace::CopyArgs),
    /// Delete a saved image, unless a lease or a service uses it.
    Delete(volume::DeleteArgs),
}

/// A variant of a catalog image.
#[derive(Debug, Args)]
pub struct VariantArgs {
    /// Catalog name, such as pytorch.
    name: Name,
    /// Registry reference, such as pytorch/pytorch:2.8.0-cuda12.8-cudnn9-runtime.
    reference: String,
    /// Compute capabilities that it supports: 8.0-9.0, or 8.0 for that and newer [default: any].
    #[arg(long, value_name = "MIN[-MAX]", value_parser = range)]
    compute_capability: Option<(u16, Option<u16>)>,
    /// CUDA version that the driver must support, such as 12.4 [default: any].
    #[arg(long, value_name = "VERSION", value_parser = version)]
    cuda: Option<u16>,
}

/// Parses a version into tenths: `12.4` is 124.
fn version(text: &str) -> Result<u16, &'static str> {
    parse_version(text)
        .filter(|version| *version < 500)
        .ok_or("expected a version such as 9.0")
}

fn range(text: &str) -> Result<(u16, Option<u16>), &'static str> {
    let (min, max) = text.split_once('-').map_or((text, None), |(min, max)| (min, Some(max)));
    Ok((version(min)?, max.map(version).transpose()?))
}

pub(super) async fn image(command: ImageCommand, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let list: ImageList = client.get("/v1/images").await?.body;
    let variants_of = |name: &Name| {
        list.images
            .iter()
            .find(|image| image.name == *name)
            .map(|image| image.variants.clone())
            .unwrap_or_default()
    };
    let keep_existing = matches!(command, ImageCommand::Add(_));
    let (name, variants) = match command {
        ImageCommand::List => return show(&list, client, console).await,
        ImageCommand::Save(args) => return workspace::copy(args, VolumeKind::Image, client, console).await,
        ImageCommand::Delete(args) => return args.delete(VolumeKind::Image, client, console).await,
        ImageCommand::Set(args) | ImageCommand::Add(args) => {
            let mut variants = variants_of(&args.name);
            variants.retain(|variant| keep_existing && variant.reference != args.reference);
            let (compute_min, compute_max) = args
                .compute_capability
                .map_or((None, None), |(min, max)| (Some(min), max));
            variants.insert(
                0,
                Variant {
                    reference: args.reference,
                    compute_min,
                    compute_max,
                    cuda_min: args.cuda,
                },
            );
            (args.name, variants)
        }
        ImageCommand::Remove { name, reference } => {
            let mut variants = variants_of(&name);
            if variants
                .extract_if(.., |variant| {
                    reference.as_ref().is_none_or(|only| *only == variant.reference)
                })
                .count()
                == 0
            {
                return Err(CliError::NotTaken(
                    "no such image or variant; see `holdfast image list`, and use `image delete` for a saved image"
                        .to_owned(),
                ));
            }
            (name, variants)
        }
    };
    let message = match variants.len() {
        0 => format!("image {name} removed"),
        1 => format!("image {name} has 1 variant"),
        count => format!("image {name} has {count} variants"),
    };
    let done: Applied = client
        .command(
            Method::PUT,
            &format!("/v1/images/{}", segment(name.as_str())),
            &ImageOrder { variants },
        )
        .await?
        .body;
    console.show(&done, |_, _| message)
}

async fn show(catalog: &ImageList, client: &Client, console: &mut Console<'_>) -> Result<(), CliError> {
    let saved = match client.get::<SavedImageList>("/v1/saved-images").await {
        // Nodes of earlier releases lack this endpoint.
        Err(error) if error.problem().is_some_and(|problem| problem.status == 404) => Vec::new(),
        listed => listed?.body.images,
    };
    let all = serde_json::json!({ "images": catalog.images, "saved": saved });
    console.show(&all, |console, _| match saved.is_empty() {
        true => table(console, catalog),
        false => format!("{}\n{}", table(console, catalog), volume::show::images(console, &saved)),
    })
}

fn table(console: &Console<'_>, list: &ImageList) -> String {
    let rows = list.images.iter().flat_map(|image| {
        image.variants.iter().map(|variant| {
            vec![
                image.name.to_string(),
                variant.reference.clone(),
                variant.requirements(),
            ]
        })
    });
    render::table(console.width, &["image", "reference", "needs"], rows)
}
