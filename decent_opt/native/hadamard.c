/* The codec of the quantized all-reduce. compression/hadamard_reference.py defines the format and numbers the steps.

   A tile is copied into a contiguous scratch array, which stays in the L2 cache during the passes over it. */
#include "lanes.h"

#define TILE 256             /* rows and columns of a full tile, and elements of a Hadamard block */
#define VECTORS (TILE / LANES)
#define GROUPS (TILE / 8)    /* of 8 codes, which fill `bits` bytes and can hold one byte of a record of zeros */
#define TINY 0x1p-100f
#define SPARSE 64
#define UNIT 46.5f
#define GOLDEN 0x9E3779B9u
#define HAS_NONFINITE 0x80000000u /* in a seed */
#define INFINITY_BITS 0x7F800000u

typedef struct { int64_t offset, rows, columns, stride, quantized, start; } Tile;
typedef uint32_t Unsigned __attribute__((vector_size(4 * LANES)));

/* The fields of an encoded tile. */
typedef struct { int64_t blocks; uint8_t *codes, *seed, *block_scales, *column_scales, *row_scales, *end; } Fields;

static const float LEVELS[3][8] = {{21, 70}, {11, 35, 62, 100}, {6, 18, 31, 44, 58, 75, 96, 127}};
/* Every level appears twice, because the lowest bit of the index belongs to the record. */
static const float COARSE_LEVELS[3][8] = {{37, 37}, {21, 21, 70, 70}, {11, 11, 35, 35, 62, 62, 100, 100}};
static const int RECORD_BYTES[4] = {1, 2, 8, GROUPS};
static const float NAMED_VALUES[4] = {0, INFINITY, -INFINITY, NAN};

static Fields fields_of(const Tile *tile, int bits, uint8_t *message) {
    Fields f;
    f.blocks = (tile->rows * tile->columns + TILE - 1) / TILE;
    f.codes = message + tile->start;
    f.seed = f.codes + f.blocks * TILE * bits / 8;
    f.block_scales = f.seed + 4;
    f.column_scales = f.block_scales + 2 * f.blocks;
    f.row_scales = f.column_scales + 2 * tile->columns;
    f.end = f.row_scales + (tile->columns == TILE ? 0 : 2 * tile->rows);
    return f;
}

/* -- scalars ------------------------------------------------------------------------------------------------------ */

INLINE void write_scale(uint8_t *scales, int64_t i, float x) { ((uint16_t *)scales)[i] = to_bfloat16(x); }
INLINE float read_scale(const uint8_t *scales, int64_t i) { return from_bfloat16(((const uint16_t *)scales)[i]); }
INLINE float rounded(float scale) { return scale < TINY ? 0 : from_bfloat16(to_bfloat16(scale)); }
INLINE float reciprocal(float scale) { return scale < TINY ? 0 : 1 / scale; }
INLINE float rms(float squares, int count) { return sqrtf(squares / (count > 1 ? count : 1)); }

INLINE uint32_t hash(uint32_t x) {
    x = (x ^ x >> 16) * 0x7FEB352Du;
    x = (x ^ x >> 15) * 0x846CA68Bu;
    return x ^ x >> 16;
}

static void draw_signs(uint32_t seed, float *signs) {
    for (uint32_t i = 0; i < TILE; i++) signs[i] = float_of(bits_of(1.0f) | (hash(seed + i * GOLDEN) & 0x80000000u));
}

/* -- vectors ------------------------------------------------------------------------------------------------------ */

#ifdef __AVX2__
#define OPAQUE(x) __asm__("" : "+x"(x))

INLINE Lanes hadamard_of_lanes(Lanes x) {
    x = multiply_add(x, (Lanes){1, -1, 1, -1, 1, -1, 1, -1}, _mm256_permute_ps(x, 0xB1));
    x = multiply_add(x, (Lanes){1, 1, -1, -1, 1, 1, -1, -1}, _mm256_permute_ps(x, 0x4E));
    return multiply_add(x, (Lanes){1, 1, 1, 1, -1, -1, -1, -1}, _mm256_permute2f128_ps(x, x, 1));
}
INLINE Lanes level_of(const float *levels, Words index) { return _mm256_permutevar8x32_ps(load(levels), (__m256i)index); }
INLINE uint32_t or_of_lanes(Unsigned x) {
    __m128i half = _mm_or_si128(_mm256_castsi256_si128((__m256i)x), _mm256_extracti128_si256((__m256i)x, 1));
    half = _mm_or_si128(half, _mm_shuffle_epi32(half, 0x4E));
    return _mm_cvtsi128_si32(_mm_or_si128(half, _mm_shuffle_epi32(half, 0xB1)));
}
static const Unsigned POSITIONS = {0, 1, 2, 3, 4, 5, 6, 7};
#else
#define OPAQUE(x) __asm__("" : "+m"(x))

INLINE Lanes hadamard_of_lanes(Lanes x) {
    x = x * (Lanes){1, -1, 1, -1} + (Lanes){x[1], x[0], x[3], x[2]};
    return x * (Lanes){1, 1, -1, -1} + (Lanes){x[2], x[3], x[0], x[1]};
}
INLINE Lanes level_of(const float *levels, Words index) { return EACH(levels[index[i]]); }
INLINE uint32_t or_of_lanes(Unsigned x) { return x[0] | x[1] | x[2] | x[3]; }
static const Unsigned POSITIONS = {0, 1, 2, 3};
#endif

INLINE float sum_of_lanes(Lanes x) {
    float sum = 0;
    for (int i = 0; i < LANES; i++) sum += x[i];
    return sum;
}

/* The Hadamard transform of `count` vectors, lane by lane. They fit in registers. */
INLINE void butterflies(Lanes *v, int count) {
#pragma GCC unroll 3
    for (int gap = 1; gap < count; gap *= 2)
#pragma GCC unroll 8
        for (int i = 0; i < count; i++)
            if (!(i & gap)) {
                Lanes sum = v[i] + v[i + gap];
                v[i + gap] = v[i] - v[i + gap];
                v[i] = sum;
            }
}

/* The unnormalized Walsh-Hadamard transform of a block, in place. */
INLINE void hadamard(Lanes *block) {
    Lanes v[8];
    for (int first = 0; first < VECTORS; first += 8) {
        for (int i = 0; i < 8; i++) v[i] = hadamard_of_lanes(block[first + i]);
        butterflies(v, 8);
        for (int i = 0; i < 8; i++) block[first + i] = v[i];
    }
    for (int first = 0; first < 8; first++) {
        for (int i = 0; i < VECTORS / 8; i++) v[i] = block[first + 8 * i];
        butterflies(v, VECTORS / 8);
        for (int i = 0; i < VECTORS / 8; i++) block[first + 8 * i] = v[i];
    }
}

/* -- the buffer --------------------------------------------------------------------------------------------------- */

INLINE void read_row(const void *buffer, int is_bfloat16, const Tile *tile, int64_t row, float *restrict out) {
    int64_t first = tile->offset + row * tile->stride, count = tile->columns;
    if (is_bfloat16)
        for (int64_t j = 0; j < count; j++) out[j] = from_bfloat16(((const uint16_t *)buffer)[first + j]);
    else
        for (int64_t j = 0; j < count; j++) out[j] = ((const float *)buffer)[first + j];
}

INLINE void write_row(void *buffer, int is_bfloat16, const Tile *tile, int64_t row, const float *restrict x, float factor) {
    int64_t first = tile->offset + row * tile->stride, count = tile->columns;
    if (is_bfloat16)
        for (int64_t j = 0; j < count; j++) ((uint16_t *)buffer)[first + j] = to_bfloat16(x[j] * factor);
    else
        for (int64_t j = 0; j < count; j++) ((float *)buffer)[first + j] = x[j] * factor;
}

/* The rows of a tile are far apart, so the hardware does not prefetch them. */
INLINE void prefetch_row(const void *buffer, int is_bfloat16, const Tile *tile, int64_t row) {
    int64_t size = is_bfloat16 ? 2 : 4;
    const char *first = (const char *)buffer + (tile->offset + row * tile->stride) * size;
    if (row < tile->rows)
        for (int64_t byte = 0; byte < tile->columns * size; byte += 64) __builtin_prefetch(first + byte);
}

/* -- encoding ----------------------------------------------------------------------------------------------------- */

/* Returns the bits of the largest magnitude in a row, and whether it has a zero. */
INLINE uint32_t scan_row(const float *row, int64_t columns, int *has_zero) {
    uint32_t largest = 0, smallest = INT32_MAX;
    for (int64_t j = 0; j < columns; j++) {
        uint32_t size = bits_of(row[j]) & INT32_MAX;
        largest = size > largest ? size : largest;
        smallest = size < smallest ? size : smallest;
    }
    *has_zero = !smallest;
    return largest;
}

/* Step 1: leaves G / (r c) in x, counts the zeros of each row, and returns the seed. */
static uint32_t normalize(const void *buffer, int is_bfloat16, const Tile *tile, uint32_t sender, float *restrict x,
                          int *restrict row_zeros, float *restrict row_scales, float *restrict column_scales) {
    int64_t rows = tile->rows, columns = tile->columns;
    float row_max[TILE], squares[TILE] = {0}, factors[TILE];
    int column_zeros[TILE] = {0};
    uint32_t digest = 0, has_nonfinite = 0;

    for (int64_t i = 0; i < rows; i++) {
        float *row = x + i * columns;
        prefetch_row(buffer, is_bfloat16, tile, i + 2);
        read_row(buffer, is_bfloat16, tile, i, row);
        int has_zero, zeros = 0;
        uint32_t largest = scan_row(row, columns, &has_zero);
        if (largest >= INFINITY_BITS) {
            for (int64_t j = 0; j < columns; j++) row[j] = (bits_of(row[j]) & INT32_MAX) < INFINITY_BITS ? row[j] : 0;
            largest = scan_row(row, columns, &has_zero);
            has_nonfinite = HAS_NONFINITE;
        }
        if (has_zero)
            for (int64_t j = 0; j < columns; j++) {
                zeros += row[j] == 0;
                column_zeros[j] += row[j] == 0;
            }
        row_zeros[i] = zeros;
        row_max[i] = float_of(largest);
        digest += hash(largest + i);
        float factor = reciprocal(row_max[i]);
        for (int64_t j = 0; j < columns; j++) squares[j] += (row[j] * factor) * (row[j] * factor);
    }
    for (int64_t j = 0; j < columns; j++) {
        factors[j] = reciprocal(rms(squares[j], rows - column_zeros[j]));
        squares[j] = 0;
    }

    for (int64_t i = 0; i < rows; i++) {
        const float *row = x + i * columns;
        float factor = reciprocal(row_max[i]), sum = 0;
#pragma omp simd reduction(+ : sum)
        for (int64_t j = 0; j < columns; j++) sum += (row[j] * factor * factors[j]) * (row[j] * factor * factors[j]);
        row_scales[i] = rounded(row_max[i] * rms(sum, columns - row_zeros[i]));
    }
    for (int64_t i = 0; i < rows; i++) {
        float *row = x + i * columns, factor = reciprocal(row_scales[i]);
        for (int64_t j = 0; j < columns; j++) {
            row[j] *= factor;
            squares[j] += row[j] * row[j];
        }
    }
    for (int64_t j = 0; j < columns; j++) {
        column_scales[j] = rounded(rms(squares[j], rows - column_zeros[j]));
        factors[j] = reciprocal(column_scales[j]);
    }
    for (int64_t i = 0; i < rows; i++)
        for (int64_t j = 0; j < columns; j++) x[i * columns + j] *= factors[j];
    return hash(digest + sender * GOLDEN) >> 1 | has_nonfinite;
}

/* Marks the non-finite elements of the block at element `start`, and returns their number. */
static int find_nonfinite(const void *buffer, int is_bfloat16, const Tile *tile, int start, uint8_t *restrict marks,
                          int *named_value) {
    int columns = tile->columns, count = 0, i = start / columns, j = start % columns;
    memset(marks, 0, TILE);
    for (int at = 0; at < TILE && i < tile->rows; at++) {
        int64_t place = tile->offset + i * tile->stride + j;
        uint32_t word = is_bfloat16 ? (uint32_t)((const uint16_t *)buffer)[place] << 16 : ((const uint32_t *)buffer)[place];
        if ((word & INT32_MAX) >= INFINITY_BITS) {
            *named_value |= (word & INT32_MAX) > INFINITY_BITS ? 3 : 1 + (word >> 31);
            marks[at] = 1;
            count++;
        }
        if (++j == columns) j = 0, i++;
    }
    return count;
}

/* Marks the zeros of the block at element `start` that lie outside zero rows and columns, and returns their number. */
INLINE int find_zeros(const float *x, int start, const Tile *tile, const int *row_zeros, const float *row_scales,
                      const float *column_scales, uint8_t *restrict zeros) {
    int columns = tile->columns, count = 0;
    memset(zeros, 0, TILE);
    for (int i = start / columns; i < tile->rows && i * columns < start + TILE; i++) {
        if (!row_zeros[i] || !(row_scales[i] > 0)) continue;
        int64_t offset = i * columns - start, stop = least(columns, TILE - offset);
        for (int64_t j = offset < 0 ? -offset : 0; j < stop; j++) {
            int is_zero = (x[start + offset + j] == 0) & (column_scales[j] > 0);
            zeros[offset + j] = is_zero;
            count += is_zero;
        }
    }
    return count;
}

/* Raises the energy of a sparse block to about that of SPARSE of its nonzeros. */
INLINE void fill_zeros(float *x) {
    int count = 0;
    float energy = 0;
#pragma omp simd reduction(+ : count, energy)
    for (int i = 0; i < TILE; i++) {
        count += x[i] != 0;
        energy += x[i] * x[i];
    }
    if (count >= SPARSE) return;
    float filling = rms(energy, count) * sqrtf((float)(SPARSE - count) / (TILE - count));
    for (int i = 0; i < TILE; i++) x[i] = x[i] == 0 ? filling * (0.5f + (float)i / TILE) : x[i];
}

/* Moves the lowest bits of 8 bytes to the places of the lowest bits of 8 codes. */
INLINE uint32_t bytes_to_codes(uint64_t x, const int bits) {
    x = (x | x >> (8 - bits)) & 0x00FF00FF00FF00FFu;
    x = (x | x >> (16 - 2 * bits)) & 0x0000FFFF0000FFFFu;
    return x | x >> (32 - 4 * bits);
}

/* Step 5: writes a record of `length` bytes, each spread over a word like a group of codes. */
INLINE void write_record(const uint8_t *zeros, int length, const int bits, uint32_t *record) {
    int position = -1;
    for (int group = 0; group < length; group++) {
        uint64_t bytes = 0;
        if (length == GROUPS) memcpy(&bytes, zeros + 8 * group, 8);
        else {
            const uint8_t *next = memchr(zeros + position + 1, 1, TILE - position - 1);
            if (next) position = next - zeros;
            for (int i = 0; i < 8; i++) bytes |= (uint64_t)(position >> i & 1) << 8 * i;
        }
        record[group] = bytes_to_codes(bytes, bits);
    }
}

/* Step 3 for the groups from `first` to `stop`, with `record` unless it is NULL. Returns their terms of <z, k>. */
INLINE Lanes quantize(const Lanes *z, float factor, int first, int stop, const float *levels, const uint32_t *record,
                      const int bits, uint8_t *codes) {
    Lanes dot = {0};
    for (int group = first; group < stop; group++) {
        uint32_t word = 0;
        for (int part = 0; part < 8 / LANES; part++) {
            Lanes value = z[group * 8 / LANES + part], size = size_of(value), normalized = size * factor;
            Words index = {0};
            for (int k = 1; k < 1 << (bits - 1); k++) index -= normalized > (levels[k - 1] + levels[k]) / 2;
            dot += size * level_of(levels, index);
            Unsigned code = (Unsigned)index | (Unsigned)value >> 31 << (bits - 1);
            word |= or_of_lanes(code << (POSITIONS + (uint32_t)(part * LANES)) * (uint32_t)bits);
        }
        if (record) word = (word & ~bytes_to_codes(0x0101010101010101u, bits)) | record[group];
        memcpy(codes + group * bits, &word, bits);
    }
    return dot;
}

/* Steps 2 to 4 for one block, with a record of `length` bytes: writes its codes and returns its scale. */
INLINE float encode_block(const float *x, const float *signs, const uint32_t *record, int length, const int bits,
                          uint8_t *codes) {
    Lanes z[VECTORS], squares[4] = {0};
    for (int v = 0; v < VECTORS; v++) z[v] = load(x + v * LANES) * load(signs + v * LANES);
    hadamard(z);
    for (int v = 0; v < VECTORS; v += 4)
        for (int i = 0; i < 4; i++) squares[i] += z[v + i] * z[v + i];
    float energy = sum_of_lanes(squares[0] + squares[1] + squares[2] + squares[3]);
    float factor = UNIT * reciprocal(sqrtf(energy / TILE));

    Lanes dot = quantize(z, factor, 0, length, COARSE_LEVELS[bits - 2], record, bits, codes);
    dot += quantize(z, factor, length, GROUPS, LEVELS[bits - 2], NULL, bits, codes);
    return energy * reciprocal(sum_of_lanes(dot)) / TILE;
}

INLINE uint8_t *encode_tile(const void *buffer, int is_bfloat16, const Tile *tile, const int bits, float *x,
                            uint8_t *message, uint32_t sender) {
    Fields f = fields_of(tile, bits, message);
    float row_scales[TILE], column_scales[TILE], signs[TILE];
    int row_zeros[TILE], tile_zeros = 0;
    uint32_t seed = normalize(buffer, is_bfloat16, tile, sender, x, row_zeros, row_scales, column_scales);
    for (int64_t i = tile->rows * tile->columns; i < f.blocks * TILE; i++) x[i] = 0;
    for (int64_t i = 0; i < tile->rows; i++) tile_zeros += row_zeros[i];
    draw_signs(seed, signs);
    for (int64_t b = 0; b < f.blocks; b++) {
        uint8_t zeros[TILE];
        uint32_t record[GROUPS];
        int count = 0, named_value = 0;
        if (seed & HAS_NONFINITE) count = find_nonfinite(buffer, is_bfloat16, tile, b * TILE, zeros, &named_value);
        if (tile_zeros && !count) count = find_zeros(x, b * TILE, tile, row_zeros, row_scales, column_scales, zeros);
        int kind = (count > RECORD_BYTES[0]) + (count > RECORD_BYTES[1]) + (count > RECORD_BYTES[2]);
        int length = count ? RECORD_BYTES[kind] : 0;
        write_record(zeros, length, bits, record);
        if (length == GROUPS) fill_zeros(x + b * TILE);

        float scale = encode_block(x + b * TILE, signs, record, length, bits, f.codes + b * GROUPS * bits);
        if (tile->columns == TILE) scale *= row_scales[b];
        uint32_t dropped = seed & HAS_NONFINITE ? 0xFFFFF : 0x3FFFF;
        uint32_t shortened = ((bits_of(scale) + (seed & dropped)) & ~dropped) >> 16;
        if (count) ((uint16_t *)f.block_scales)[b] = 0x8000 | shortened | named_value << 2 | kind;
        else write_scale(f.block_scales, b, scale);
    }
    memcpy(f.seed, &seed, 4);
    for (int64_t j = 0; j < tile->columns; j++) write_scale(f.column_scales, j, column_scales[j]);
    for (int64_t i = 0; tile->columns < TILE && i < tile->rows; i++) write_scale(f.row_scales, i, row_scales[i]);
    return f.end;
}

void hadamard_encode(const void *buffer, int is_bfloat16, const Tile *tiles, int64_t count, int bits, float *scratch,
                     uint8_t *message, uint32_t sender) {
    for (const Tile *tile = tiles; tile < tiles + count; tile++) {
        uint8_t *end = message + tile->start + 4 * tile->columns;
        if (!tile->quantized) read_row(buffer, is_bfloat16, tile, 0, (float *)(message + tile->start));
        else if (bits == 2) end = encode_tile(buffer, is_bfloat16, tile, 2, scratch, message, sender);
        else if (bits == 3) end = encode_tile(buffer, is_bfloat16, tile, 3, scratch, message, sender);
        else end = encode_tile(buffer, is_bfloat16, tile, 4, scratch, message, sender);
        memset(end, 0, -(end - message) & 15); /* padding must not leak the contents of memory to the network */
    }
}

/* -- decoding ----------------------------------------------------------------------------------------------------- */

/* Returns the codes of a block's vector v, each in the lowest bits of its lane. */
INLINE Unsigned read_codes(const uint8_t *codes, uint32_t v, const int bits) {
    uint32_t word; /* may reach into the next group of codes, or into the seed */
    memcpy(&word, codes + v / (8 / LANES) * bits, 4);
    return (word + (Unsigned){0}) >> (POSITIONS + v * LANES % 8) * (uint32_t)bits;
}

/* Reads the signed levels of a block's first `count` vectors. */
INLINE void read_levels(const uint8_t *codes, int count, const float *levels, const int bits, Lanes *block) {
    for (int v = 0; v < count; v++) {
        Unsigned code = read_codes(codes, v, bits);
        Lanes level = level_of(levels, (Words)code & ((1 << (bits - 1)) - 1));
        block[v] = (Lanes)((Unsigned)level | code >> (bits - 1) << 31);
    }
}

/* Clears the elements of a block that its record of `length` bytes names. */
INLINE void restore_zeros(const uint8_t *codes, int length, const int bits, Lanes *block) {
    if (length == GROUPS)
        for (int v = 0; v < VECTORS; v++)
            block[v] = (Lanes)((Unsigned)block[v] & ((read_codes(codes, v, bits) & 1) - 1));
    else
        for (int group = 0; group < length; group++) {
            uint32_t word, position = 0;
            memcpy(&word, codes + group * bits, 4);
            for (int i = 0; i < 8; i++) position |= (word >> i * bits & 1) << i;
            block[position / LANES][position % LANES] = 0;
        }
}

/* Adds an inf or NaN to the elements of a block that its record names. */
static void add_nonfinite(const uint8_t *codes, int length, int bits, float value, float *total) {
    Lanes others[VECTORS];
    for (int v = 0; v < VECTORS; v++) others[v] = all(1);
    restore_zeros(codes, length, bits, others);
    for (int i = 0; i < TILE; i++)
        if (!others[i / LANES][i % LANES]) total[i] += value;
}

/* Adds one sender's tile to `total`. */
INLINE void add_tile(const Tile *tile, const int bits, uint8_t *message, float *restrict total) {
    Fields f = fields_of(tile, bits, message);
    int64_t columns = tile->columns, row = 0, column = 0;
    float signs[TILE], column_scales[2 * TILE], row_scales[2 * TILE];
    uint32_t seed;
    memcpy(&seed, f.seed, 4);
    draw_signs(seed, signs);
    for (int64_t j = 0; j < 2 * TILE; j++) /* repeated, because a block of a narrow tile spans several rows */
        column_scales[j] = j < columns ? read_scale(f.column_scales, j) : column_scales[j - columns];

    for (int64_t b = 0; b < f.blocks; b++) {
        Lanes block[VECTORS];
        const uint8_t *codes = f.codes + b * GROUPS * bits;
        uint16_t scale_word = ((const uint16_t *)f.block_scales)[b];
        int length = scale_word & 0x8000 ? RECORD_BYTES[scale_word & 3] : 0;
        read_levels(codes, VECTORS, LEVELS[bits - 2], bits, block);
        read_levels(codes, length * 8 / LANES, COARSE_LEVELS[bits - 2], bits, block);
        hadamard(block);
        restore_zeros(codes, length, bits, block);

        int named_value = length && seed & HAS_NONFINITE ? scale_word >> 2 & 3 : 0;
        if (named_value) add_nonfinite(codes, length, bits, NAMED_VALUES[named_value], total + b * TILE);

        float scale = from_bfloat16(length ? (scale_word & 0x7FFC) - 4 * named_value : scale_word);
        for (int64_t i = 0, at = row; columns < TILE && i < TILE; at++)
            for (int64_t stop = (at - row + 1) * columns - column; i < stop; i++)
                row_scales[i] = at < tile->rows ? read_scale(f.row_scales, at) : 0;
        for (int v = 0; v < VECTORS; v++) {
            Lanes value = block[v] * load(signs + v * LANES) * scale * load(column_scales + column + v * LANES);
            if (columns < TILE) value *= load(row_scales + v * LANES);
            OPAQUE(value); /* a fused multiply-add would round differently from the other implementations */
            store(total + b * TILE + v * LANES, load(total + b * TILE + v * LANES) + value);
        }
        row += (column + TILE) / columns;
        column = (column + TILE) % columns;
    }
}

void hadamard_decode_mean(void *buffer, int is_bfloat16, const Tile *tiles, int64_t count, int bits, float *total,
                          uint8_t *messages, int64_t senders, int64_t message_bytes) {
    for (const Tile *tile = tiles; tile < tiles + count; tile++) {
        memset(total, 0, (tile->rows * tile->columns + TILE - 1) / TILE * TILE * sizeof(float));
        for (uint8_t *message = messages; message < messages + senders * message_bytes; message += message_bytes) {
            if (!tile->quantized)
                for (int64_t j = 0; j < tile->columns; j++) total[j] += ((const float *)(message + tile->start))[j];
            else if (bits == 2) add_tile(tile, 2, message, total);
            else if (bits == 3) add_tile(tile, 3, message, total);
            else add_tile(tile, 4, message, total);
        }
        for (int64_t i = 0; i < tile->rows; i++) {
            prefetch_row(buffer, is_bfloat16, tile, i + 2);
            write_row(buffer, is_bfloat16, tile, i, total + i * tile->columns, 1.0 / senders);
        }
    }
}
