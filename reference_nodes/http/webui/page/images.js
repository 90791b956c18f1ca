// Prepares an attached image. It is stored with its chat and sent with every later message, so large ones are scaled down.

import { element } from "./element.js";

const MAX_SIDE = 2048;
const MAX_UNCHANGED_BYTES = 1e6;
const JPEG_QUALITY = 0.9;
const MIN_OPAQUE = 250; // scaling may round the alpha of opaque pixels
const STORED = /^data:image\/(png|jpeg|webp|gif);base64,/;

// SVG is attached as text. Some systems know no media type for HEIC.
export const isImageFile = ({ type, name }) => /^image\/(?!svg)/.test(type) || /\.hei[cf]$/i.test(name);
export const isStoredImage = (url) => typeof url === "string" && STORED.test(url);

const dataUrl = (file) =>
  new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => resolve(reader.result);
    reader.onerror = () => reject(reader.error);
    reader.readAsDataURL(file);
  });

// Resolves to a data URL. The browser applies the EXIF orientation when it decodes the file.
export async function readImage(file) {
  const bitmap = await createImageBitmap(file).catch(() => {
    throw new Error(`It is damaged, or this browser cannot read ${file.type || "its format"}. Use JPEG, PNG or WebP.`);
  });
  try {
    const scale = Math.min(1, MAX_SIDE / Math.max(bitmap.width, bitmap.height));
    const original = scale === 1 && file.size <= MAX_UNCHANGED_BYTES && (await dataUrl(file));
    if (isStoredImage(original)) return original;
    const [width, height] = [bitmap.width, bitmap.height].map((side) => Math.max(1, Math.round(side * scale)));
    const context = element("canvas", { width, height }).getContext("2d");
    context.imageSmoothingQuality = "high";
    context.drawImage(bitmap, 0, 0, width, height);
    // JPEG has no transparency, and the server chooses a background that contrasts.
    const transparent = context.getImageData(0, 0, width, height).data.some((value, index) => index % 4 === 3 && value < MIN_OPAQUE);
    return context.canvas.toDataURL(transparent ? "image/png" : "image/jpeg", JPEG_QUALITY);
  } finally {
    bitmap.close();
  }
}
