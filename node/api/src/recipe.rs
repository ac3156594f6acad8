//! `/v1/recipes`: the built-in job files.

use axum::Json;
pub use holdfast_client::recipe::{FILES, all};
use holdfast_client::wire::recipe::RecipeList;

/// Lists the built-in job files.
#[utoipa::path(get, path = "/v1/recipes", tag = "leases", operation_id = "list_recipes",
    responses((status = 200, description = "Recipes", body = RecipeList)))]
pub(crate) async fn list() -> Json<RecipeList> {
    Json(RecipeList { recipes: all() })
}
