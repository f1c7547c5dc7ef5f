# A Rails application whose posts have pictures in Active Storage. application.py describes how it is run.

require "json"
require "rails"
require "active_job/railtie"
require "active_record/railtie"
require "active_storage/engine"

class Site < Rails::Application
  config.load_defaults Rails::VERSION::STRING.to_f
  config.root = Dir.pwd
  config.eager_load = false
  config.logger = Logger.new(nil)
  config.secret_key_base = "only for tests"
  config.active_job.queue_adapter = :inline
  config.active_storage.service_configurations = { disk: { service: "Disk", root: ENV.fetch("MEDIA_ROOT") } }
  config.active_storage.service = :disk
  config.active_storage.variant_processor = :mini_magick
  config.active_storage.analyzers = []
end
Site.initialize!

class Blog < ActiveRecord::Base
  has_many :posts, dependent: :destroy
end

class Post < ActiveRecord::Base
  belongs_to :blog
  has_one_attached :picture
  has_one_attached :cover
end

# What the users do. Active Storage itself removes the files of the blobs that it purges.
module Actions
  extend self

  SMALL = { resize_to_limit: [2, 2] }.freeze
  PNG = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg==".unpack1("m")

  def fill
    create_tables
    blogs = Array.new(8) { |number| Blog.create!(title: "Blog #{number}") }
    32.times do |number|
      post = blogs[number % blogs.size].posts.create!(title: "Post #{number}", picture: make_picture(number))
      resize(post, tracked: number.odd?) if number % 3 == 0
    end
  end

  def replace
    Post.order(:id).first(2).each { |post| post.update!(picture: make_picture(100 + post.id)) }
  end

  def delete
    Post.order(:id).offset(2).first(2).each(&:destroy!)
  end

  def cascade
    Blog.order(:id).last.destroy!
  end

  def delete_by_sql
    Post.order(:id).last(4).each do |post|
      blob = post.picture.blob
      [blob, *blob.variant_records.map { |record| record.image.blob }].reverse_each do |each|
        [each.attachments, each.variant_records].each { |rows| rows.scope.delete_all }
        ActiveStorage::Blob.where(id: each.id).delete_all
      end
      post.delete
    end
  end

  def roll_back
    Post.transaction do
      3.times { |number| ActiveStorage::Blob.create_and_upload!(**make_picture(200 + number)) }
      raise ActiveRecord::Rollback
    end
  end

  # A further attachment needs no migration.
  def add_field
    Post.order(:id).first(2).each { |post| post.update!(cover: make_picture(300 + post.id)) }
  end

  def upload
    Blog.order(:id).first.posts.create!(title: "The latest", picture: make_picture(400))
  end

  def show
    Post.find_each { |post| raise "an empty picture" if post.picture.download.empty? }
  end

  # The site has no history.
  def revert; end

  def list_needed
    blobs = Post.all.flat_map { |post| [post.picture.blob, post.cover.blob] }.compact
    variants = blobs.flat_map { |blob| blob.variant_records.map { |record| record.image.blob } }
    untracked = blobs.map { |blob| ActiveStorage::Variant.new(blob, blob.variant(SMALL).variation).key }
    needed = (blobs + variants).to_h { |blob| [find_path(blob.key), "row"] }
    needed.merge(untracked.select { |key| service.exist?(key) }.to_h { |key| [find_path(key), "derived"] })
  end

  private

  def create_tables
    ActiveRecord::Migration.verbose = false
    Dir[ActiveStorage::Engine.root.join("db/migrate/*_create_active_storage_tables.rb")].each { |path| require path }
    CreateActiveStorageTables.migrate(:up)
    ActiveRecord::Schema.define do
      create_table(:blogs) { |table| table.string :title }
      create_table(:posts) do |table|
        table.references :blog
        table.string :title
      end
    end
  end

  def make_picture(number)
    { io: StringIO.new(PNG), filename: number.even? ? "image.png" : "Café #{number}.png", content_type: "image/png" }
  end

  # A tracked variant is a blob with a row. The other kind has no row, and lies in a folder named after its original.
  def resize(post, tracked:)
    ActiveStorage.track_variants = tracked
    post.picture.variant(SMALL).processed
  ensure
    ActiveStorage.track_variants = true
  end

  def find_path(key) = Pathname(service.path_for(key)).relative_path_from(service.root).to_s

  def service = ActiveStorage::Blob.service
end

ARGV.each { |name| Actions.public_send(name) }
puts JSON.generate(Actions.list_needed)
