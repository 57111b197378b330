/* The passes of sparse/passes_reference.py, over the matrices of a table (passes_table.py).

   A gradient is float32 or bfloat16. Factors and bases are transposed, (rank, length). Those in float32 are padded with
   zeros to RANK rows, so that the loops over a matrix are the same for every rank. */
#include "lanes.h"

#define RANK 4
#define RIDGE 1e-3 /* These three are as in passes_table.py. */
#define HASH_MASK 0xFFFF
#define HASH_FACTOR 0x9E37

typedef struct {
    int64_t rows, columns, sketch, right, factors, rank, slices, latest;
    char *gradient;
    float *basis;
    uint16_t *carry, *late;
} Row;

typedef struct { int32_t nonzeros, rows, columns, hash; } Counts;

typedef struct {
    int64_t offset, count;
    uint16_t *values;
} Slice;

typedef float Square[RANK][RANK];

INLINE float *own_right_of(const Row *m, float *factors) { return factors + m->factors + 2 * RANK * RANK; }
INLINE float *left_of(const Row *m, float *factors) { return own_right_of(m, factors) + RANK * m->columns; }

INLINE float element(const void *values, int is_half, int64_t i) {
    return is_half ? from_bfloat16(((const uint16_t *)values)[i]) : ((const float *)values)[i];
}

INLINE int32_t magnitude(float x) { return bits_of(x) & INT32_MAX; } /* Compared as integers, NaNs are the largest. */
INLINE int32_t larger(int32_t a, int32_t b) { return a > b ? a : b; }
INLINE int is_finite(float x) { return magnitude(x) < 0x7F800000; }
INLINE float zero_unless(int condition, float x) { return float_of(bits_of(x) & -condition); }
INLINE float rounded(float x) { return from_bfloat16(to_bfloat16(x)); }

/* -- registers ----------------------------------------------------------------------------------------------------- */

/* The loops over a matrix are vectorized by hand, because compilers spend most of their time converting bfloat16. They
   run `step` for each register of a row. Its `n` elements begin at `j`, and zeros pad the last register. */
#define FOR_REGISTERS(length, step)                                                                                    \
    do {                                                                                                               \
        int64_t j = 0;                                                                                                 \
        for (const int n = LANES; j + n <= (length); j += n) step;                                                     \
        const int n = (length) - j;                                                                                    \
        if (n) step;                                                                                                   \
    } while (0)
#define AHEAD 512 /* elements. Rows are too short for the CPU's own prefetching. */

typedef uint16_t Halves __attribute__((vector_size(2 * LANES)));
typedef uint32_t Bits __attribute__((vector_size(4 * LANES)));

INLINE Lanes get(const float *x, int n) {
    if (n == LANES) return load(x);
    Lanes values = {0};
    for (int i = 0; i < n; i++) values[i] = x[i];
    return values;
}

INLINE void put(float *x, int n, Lanes values) {
    if (n == LANES) store(x, values);
    else for (int i = 0; i < n; i++) x[i] = values[i];
}

INLINE Lanes get_halves(const uint16_t *x, int n) {
    Halves halves = {0};
    if (n == LANES) memcpy(&halves, x, sizeof halves);
    else for (int i = 0; i < n; i++) halves[i] = x[i];
#ifdef __AVX2__
    return (Lanes)_mm256_slli_epi32(_mm256_cvtepu16_epi32((__m128i)halves), 16);
#else
    return (Lanes)(__builtin_convertvector(halves, Bits) << 16);
#endif
}

/* Round to nearest even. A NaN stays one if its lower half is zero, as when it comes from a bfloat16. */
INLINE void put_halves(uint16_t *x, int n, Lanes values) {
    Bits bits = (Bits)values + 0x7FFF + ((Bits)values >> 16 & 1);
#ifdef __AVX2__
    __m256i upper = _mm256_shuffle_epi8((__m256i)bits, _mm256_set1_epi64x(0x0F0E0B0A07060302));
    Halves halves = (Halves)_mm256_castsi256_si128(_mm256_permute4x64_epi64(upper, 0x08));
#else
    Halves halves = __builtin_convertvector(bits >> 16, Halves);
#endif
    if (n == LANES) memcpy(x, &halves, sizeof halves);
    else for (int i = 0; i < n; i++) x[i] = halves[i];
}

INLINE Lanes get_gradient(const char *row, int is_half, int64_t j, int n) {
    return is_half ? get_halves((const uint16_t *)row + j, n) : get((const float *)row + j, n);
}

INLINE float sum_of(Lanes values) {
    float sum = 0;
    for (int i = 0; i < LANES; i++) sum += values[i];
    return sum;
}

/* -- the algebra of sparse/low_rank.py ----------------------------------------------------------------- */

INLINE void put_on_grid(int64_t length, float *factor) {
#pragma omp simd
    for (int64_t i = 0; i < length; i++) {
        int32_t largest = 0;
        for (int k = 0; k < RANK; k++) largest = larger(largest, magnitude(factor[k * length + i]));
        float shift = float_of(largest) * 0x1p14f;
        for (int k = 0; k < RANK; k++) factor[k * length + i] = (factor[k * length + i] + shift) - shift;
    }
}

/* Divide by the largest magnitude, or by `least_size` if that is larger. */
static void normalize(int64_t length, float *values, float least_size) {
    int32_t largest = magnitude(least_size);
    for (int64_t i = 0; i < length; i++) largest = larger(largest, magnitude(values[i]));
    for (int64_t i = 0; i < length; i++) values[i] /= float_of(largest);
}

static void widen(int64_t rank, int64_t length, const uint16_t *restrict halves, float *restrict factor) {
    for (int64_t i = 0; i < rank * length; i++) factor[i] = from_bfloat16(halves[i]);
    memset(factor + rank * length, 0, (RANK - rank) * length * sizeof *factor);
}

static void gram_of(int64_t length, const float *factor, Square gram) {
    for (int a = 0; a < RANK; a++)
        for (int b = 0; b <= a; b++) {
            float sum = 0;
#pragma omp simd reduction(+ : sum)
            for (int64_t i = 0; i < length; i++) sum += factor[a * length + i] * factor[b * length + i];
            gram[a][b] = gram[b][a] = sum;
        }
}

/* Invert the Cholesky factor of a Gram matrix with its ridge, by Gaussian elimination. */
static void whitening_of(Square gram, Square whitening) {
    Square rest;
    for (int a = 0; a < RANK; a++)
        for (int b = 0; b < RANK; b++) {
            rest[a][b] = a == b ? gram[a][b] * (1 + RIDGE) + RIDGE : gram[a][b];
            whitening[a][b] = a == b;
        }
    for (int k = 0; k < RANK; k++) {
        for (int a = k + 1; a < RANK; a++) {
            float multiple = rest[a][k] / rest[k][k];
            for (int b = 0; b < RANK; b++) {
                rest[a][b] -= multiple * rest[k][b];
                whitening[a][b] -= multiple * whitening[k][b];
            }
        }
        for (int b = 0; b < RANK; b++) whitening[k][b] /= sqrtf(rest[k][k]);
    }
}

/* factor = square factor */
static void transform(int64_t length, float *restrict factor, Square square) {
#pragma omp simd
    for (int64_t i = 0; i < length; i++) {
        float a = factor[i], b = factor[length + i], c = factor[2 * length + i], d = factor[3 * length + i];
        for (int k = 0; k < RANK; k++)
            factor[k * length + i] = square[k][0] * a + square[k][1] * b + square[k][2] * c + square[k][3] * d;
    }
}

static void update_basis(const Row *m, const uint16_t *right, Square left_gram, float *directions) {
    Square gram, whitening;
    widen(m->rank, m->columns, right, directions);
    transform(m->columns, directions, left_gram);
    for (int k = 0; k < m->rank; k++) normalize(m->columns, directions + k * m->columns, 0);
    gram_of(m->columns, directions, gram);
    whitening_of(gram, whitening);
    transform(m->columns, directions, whitening);
    if (is_finite(whitening[RANK - 1][RANK - 1])) memcpy(m->basis, directions, m->rank * m->columns * sizeof(float));
}

/* -- the first pass ------------------------------------------------------------------------------------------------ */

INLINE void sketch_register(int64_t j, int n, int64_t columns, const char *gradient, int is_half, const float *basis,
                            Lanes *sums, Words *nonzeros) {
    __builtin_prefetch(gradient + (is_half ? 2 : 4) * (j + AHEAD));
    Lanes values = get_gradient(gradient, is_half, j, n);
    *nonzeros -= values != 0;
    for (int k = 0; k < RANK; k++) sums[k] += values * get(basis + k * columns + j, n);
}

INLINE Counts sketch_matrix(const Row *m, int is_half, float factor, uint16_t *sketches, int32_t *restrict is_used) {
    int64_t columns = m->columns;
    const char *gradient = m->gradient;
    Counts counts = {0};
    memset(is_used, 0, columns * sizeof *is_used);
    for (int64_t i = 0; i < m->rows; i++, gradient += (is_half ? 2 : 4) * columns) {
        Lanes sums[RANK] = {0};
        Words nonzeros = {0};
        FOR_REGISTERS(columns, sketch_register(j, n, columns, gradient, is_half, m->basis, sums, &nonzeros));
        for (int k = 0; k < m->rank; k++) sketches[m->sketch + k * m->rows + i] = to_bfloat16(sum_of(sums[k]) * factor);
        int32_t count = 0;
        for (int lane = 0; lane < LANES; lane++) count += nonzeros[lane];
        counts.nonzeros += count;
        counts.rows += count > 0;
        counts.hash = (counts.hash + count * (((i * HASH_FACTOR ^ i >> 3) & HASH_MASK) | 1)) & HASH_MASK;
        if (count == columns) counts.columns = columns;
        if (count && !counts.columns)
            for (int64_t j = 0; j < columns; j++) is_used[j] |= element(gradient, is_half, j) != 0;
    }
    if (!counts.columns)
        for (int64_t j = 0; j < columns; j++) counts.columns += is_used[j];
    return counts;
}

void sketch(const Row *table, int64_t count, int is_half, float scale, uint16_t *sketches, uint16_t *rights,
            float *factors, Counts *counts) {
    for (const Row *m = table; m < table + count; m++) {
        int32_t *scratch = (int32_t *)own_right_of(m, factors);
        if (is_half) counts[m - table] = sketch_matrix(m, 1, 1 / scale, sketches, scratch);
        else counts[m - table] = sketch_matrix(m, 0, 1 / scale, sketches, scratch);
    }
}

/* -- the second pass ----------------------------------------------------------------------------------------------- */

INLINE void project_register(int64_t j, int n, int64_t columns, int height, const char *gradient, int is_half,
                             Lanes weights[][RANK], float *right) {
    Lanes sums[RANK];
    for (int k = 0; k < RANK; k++) sums[k] = get(right + k * columns + j, n);
    __builtin_prefetch(gradient + (is_half ? 2 : 4) * height * (columns + j));
    if (!is_half) __builtin_prefetch(gradient + 4 * height * (columns + j) + 64);
    for (int i = 0; i < height; i++) {
        Lanes values = get_gradient(gradient, is_half, i * columns + j, n);
        for (int k = 0; k < RANK; k++) sums[k] += weights[i][k] * values;
    }
    for (int k = 0; k < RANK; k++) put(right + k * columns + j, n, sums[k]);
}

/* right += left gradient, for `height` rows. Several at once save loads and stores of `right`. */
INLINE void project_rows(const Row *m, int is_half, int64_t first, int height, const float *left, float *right) {
    int64_t columns = m->columns;
    const char *gradient = m->gradient + (is_half ? 2 : 4) * first * columns;
    Lanes weights[4][RANK];
    for (int i = 0; i < height; i++)
        for (int k = 0; k < RANK; k++) weights[i][k] = all(left[k * m->rows + first + i]);
    FOR_REGISTERS(columns, project_register(j, n, columns, height, gradient, is_half, weights, right));
}

INLINE void project_matrix(const Row *m, int is_half, const float *left, float *right) {
    memset(right, 0, RANK * m->columns * sizeof *right);
    int64_t i = 0;
    for (; i + 4 <= m->rows; i += 4) project_rows(m, is_half, i, 4, left, right);
    for (; i < m->rows; i++) project_rows(m, is_half, i, 1, left, right);
}

void project(const Row *table, int64_t count, int is_half, float scale, uint16_t *sketches, uint16_t *rights,
             float *factors) {
    for (const Row *m = table; m < table + count; m++) {
        float *left = left_of(m, factors), *right = own_right_of(m, factors);
        widen(m->rank, m->rows, sketches + m->sketch, left);
        for (int k = 0; k < m->rank; k++) normalize(m->rows, left + k * m->rows, 1e-30f);
        for (int64_t i = 0; i < RANK * m->rows; i++) left[i] = rounded(left[i]);
        put_on_grid(m->rows, left);
        if (is_half) project_matrix(m, 1, left, right);
        else project_matrix(m, 0, left, right);

        Square *gram = (Square *)(factors + m->factors), whitening, inverse = {0};
        gram_of(m->rows, left, *gram);
        whitening_of(*gram, whitening);
        for (int a = 0; a < RANK; a++)
            for (int b = 0; b < RANK; b++)
                for (int k = 0; k < RANK; k++) inverse[a][b] += whitening[k][a] * whitening[k][b];
        transform(m->columns, right, inverse);
        for (int64_t j = 0; j < m->rank * m->columns; j++) rights[m->right + j] = to_bfloat16(right[j] / scale);
        widen(m->rank, m->columns, rights + m->right, right);
    }
}

/* -- the third pass ------------------------------------------------------------------------------------------------ */

INLINE Lanes product(int64_t j, int n, int64_t columns, const Lanes *left, const float *right) {
    Lanes sum = left[0] * get(right + j, n);
    for (int k = 1; k < RANK; k++) sum += left[k] * get(right + k * columns + j, n);
    return sum;
}

INLINE void deliver_register(int64_t j, int n, int64_t columns, char *gradient, int is_half, uint16_t *carry,
                             uint16_t *late, const Lanes *left, const float *own_right, const float *right, float rate,
                             float scale, float factor) {
    __builtin_prefetch(gradient + (is_half ? 2 : 4) * (j + AHEAD), 1);
    __builtin_prefetch(carry + j + AHEAD);
    __builtin_prefetch(late + j + AHEAD);
    Lanes rest = get_gradient(gradient, is_half, j, n) * factor - product(j, n, columns, left, own_right);
    put_halves(carry + j, n, get_halves(carry + j, n) + rest);
    Lanes kept = get_halves(late + j, n);
    Lanes share = multiply_add(kept, all(rate), all(0)); /* A product would be fused with a sum. */
    Lanes values = (product(j, n, columns, left, right) + share) * scale;
    put_halves(late + j, n, kept - share);
    if (is_half) put_halves((uint16_t *)gradient + j, n, values);
    else put((float *)gradient + j, n, values);
}

INLINE void deliver_matrix(const Row *m, int is_half, float scale, int64_t spread, const float *left,
                           const float *own_right, const float *right) {
    int64_t columns = m->columns;
    char *gradient = m->gradient;
    for (int64_t i = 0; i < m->rows; i++, gradient += (is_half ? 2 : 4) * columns) {
        uint16_t *carry = m->carry + i * columns, *late = m->late + i * columns;
        int64_t age = (m->latest + m->slices - ((i + 1) * m->slices - 1) / m->rows) % m->slices;
        float rate = 1.0f / larger(1, least(spread, m->slices) - age);
        Lanes weights[RANK];
        for (int k = 0; k < RANK; k++) weights[k] = all(left[k * m->rows + i]);
        FOR_REGISTERS(columns, deliver_register(j, n, columns, gradient, is_half, carry, late, weights, own_right, right,
                                                rate, scale, 1 / scale));
    }
}

/* `right` is scratch memory for RANK rows of the widest matrix. */
void deliver(const Row *table, int64_t count, int is_half, float scale, uint16_t *sketches, uint16_t *rights,
             float *factors, int64_t spread, float *right) {
    for (const Row *m = table; m < table + count; m++) {
        const float *left = left_of(m, factors), *own_right = own_right_of(m, factors);
        widen(m->rank, m->columns, rights + m->right, right);
        put_on_grid(m->columns, right);
        if (is_half) deliver_matrix(m, 1, scale, spread, left, own_right, right);
        else deliver_matrix(m, 0, scale, spread, left, own_right, right);
        update_basis(m, rights + m->right, *(Square *)(factors + m->factors), right);
    }
}

/* -- slices -------------------------------------------------------------------------------------------------------- */

void take_slices(const Slice *table, int64_t count, uint16_t *flat) {
    for (const Slice *s = table; s < table + count; s++) {
        memcpy(flat + s->offset, s->values, 2 * s->count);
        memset(s->values, 0, 2 * s->count);
    }
}

void add_slices(const Slice *table, int64_t count, const uint16_t *flat) {
    for (const Slice *s = table; s < table + count; s++) {
        uint16_t *restrict late = s->values;
        for (int64_t j = 0; j < s->count; j++) {
            float value = from_bfloat16(flat[s->offset + j]);
            late[j] = to_bfloat16(from_bfloat16(late[j]) + zero_unless(is_finite(value), value));
        }
    }
}
