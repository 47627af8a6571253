# The product exports of shop systems. ShopExport in ../shop_exports.py explains the keys.

# Shopify's product_template.csv, github.com/shopifypartners/product-csvs for the earlier names, and
# shopify.dev/docs/api/admin-graphql/latest/enums/ProductStatus.
shopify:
  id: Handle|URL handle
  signature: [Variant Price|Variant SKU|Variant Inventory Qty|Inventory quantity|Published on online store|Option1 value]
  stock: Variant Inventory Qty|Inventory quantity
  extra: [Option1 Value|Option1 value: ""]
  not_inherited: Variant .*|Option\d Value|Inventory .*|Compare.at price.*|Price.*|Cost per item|Weight .*|Barcodes?
  settings: .*(Fulfillment|[Tt]racker).*
  hidden: [Status: draft|archived|unlisted, Published|Published on online store: false|no|0]
  backorders:
    - Variant Inventory Tracker|Inventory tracker: ""
    - Variant Inventory Policy|Continue selling when out of stock: continue|true

# includes/export/class-wc-product-csv-exporter.php in github.com/woocommerce/woocommerce. It translates
# the names, but not the values. The German, French and Spanish names come from other people's importers.
woocommerce:
  id: ID
  signature: ["In stock?|Visibility in catalog|Regular price|Sichtbarkeit im Katalog|Visibilité dans le catalogue|Visibilidad en el catálogo"]
  stock: &in_stock "In stock?|Vorrätig?|En stock ?|En stock\u00a0?|¿En inventario?"
  parent: Parent|Übergeordnetes Produkt|Superior
  parent_key: SKU|Artikelnummer|UGS
  hidden: [Published|Veröffentlicht|Publié|Publicado: "0|'?-1|2|false"]
  unlisted: [Visibility in catalog|Sichtbarkeit im Katalog|Visibilité dans le catalogue|Visibilidad en el catálogo: hidden|search]
  backorders: [*in_stock : backorder]
  settings: "Meta: .*|.* global"
  mixes_decimals: true

# help/systems/data-attributes-product.md in github.com/AdobeDocs/commerce-admin.en, and
# ConfigurableImportExport/Model/Export/RowCustomizer.php in github.com/magento/magento2.
magento:
  id: sku
  signature: [store_view_code|attribute_set_code|product_online|configurable_variations]
  stock: is_in_stock
  children: [configurable_variations, "(?:^|[|,])sku=([^,|]+)"]
  extra: [store_view_code: .+]
  hidden: [product_online: 0|2]
  unlisted: [visibility: Not Visible Individually|Search]
  backorders: [{manage_stock: "0", use_config_manage_stock: "0"}]
  shared_stock: [is_in_stock: "0"]

# support.bigcommerce.com/articles/en_US/Knowledge/Supported-Product-Fields, and a sample store's export.
bigcommerce:
  id: ID
  signature: [Item, Inventory Tracking|Is Visible]
  stock: Current Stock
  continuation: [Item: Variant|Image|Video]
  variant: [Item: Variant]
  extra: [Item: Image|Video]
  hidden: [Is Visible: "false"]
  backorders: [Inventory Tracking: none]
  shared_stock: [Inventory Tracking: none|product]

# docs/csv_import/products_import.csv and OutOfStockType.php in github.com/PrestaShop/PrestaShop.
prestashop:
  id: Product ID|ID
  signature: [Active (0/1)]
  stock: Quantity
  hidden: [Active (0/1): "0", Visibility: none|search, "Available for order (0 = No, 1 = Yes)": "0"]
  backorders: [Out of stock action: "1"]

# Public files in Wix's current and earlier format.
wix:
  id: handleId|handle
  signature: [fieldType]
  stock: inventory
  variant: [fieldType: Variant]
  extra: [fieldType: Media]
  hidden: [visible: "false"]
  backorders: [preOrderEnabled: "true"]

# support.squarespace.com/hc/en-us/articles/115000378108, and a sample of its format.
squarespace:
  id: Product ID [Non Editable]
  stock: Stock
  continuation: [{Title: "", "Product ID [Non Editable]": ""}]
  hidden: [Visible: no|false]
  backorders: [Stock: Unlimited]

# support.google.com/merchants/answer/6324448. Its values of availability are usual words, and need no rule.
google-merchant:
  id: id
  signature: [availability, link|image_link|item_group_id]
